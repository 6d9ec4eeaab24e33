"""Explains verdicts for `weave npc explain`. Sans-IO."""
