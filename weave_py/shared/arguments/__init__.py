"""Command lines of all programs: one parser, typed flags, and one help format. Sans-IO."""
