"""Explains verdicts for `weave npc explain`. No I/O."""
