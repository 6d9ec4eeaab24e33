"""Kubernetes NetworkPolicy: compiles policies into nftables rules, and explains each verdict."""

# The control socket of weave-npc. It is defined here so that the router and the CLI need to import nothing else.
SOCKET = "/run/weave/npc.sock"
