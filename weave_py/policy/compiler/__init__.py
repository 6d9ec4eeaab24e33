"""Compiles the model into a plan of nftables chains and sets. Sans-IO."""
