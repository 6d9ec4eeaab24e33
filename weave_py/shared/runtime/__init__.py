"""What the long-running programs share: components and their supervision, problems, the report, and metrics."""
