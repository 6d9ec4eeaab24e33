"""The router's report, and the status texts and metrics that are derived from it. Sans-IO."""
