"""The mesh monitor: the states and events that routers exchange, and the web UI that shows them. Sans-IO."""
