"""Decides which peers are connected: dialling, admission and name collisions."""
