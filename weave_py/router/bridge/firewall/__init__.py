"""The host's packet filter: our nftables table, and rules in the chains of other programs."""
