"""Network policy: makes nftables rules of Kubernetes' policies, and explains each verdict."""

# Where weave-npc answers the router and the command line, which load no more than this.
SOCKET = "/run/weave/npc.sock"
