"""Kubernetes NetworkPolicy: compiles policies into nftables rules, and explains each verdict."""
