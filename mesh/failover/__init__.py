"""Detects links that silently drop packets, and routes around them."""
