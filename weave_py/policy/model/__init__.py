"""Pods, namespaces and policies, and the verdicts that follow from them. Sans-IO."""
