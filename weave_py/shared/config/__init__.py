"""The router's flags and their validation."""
