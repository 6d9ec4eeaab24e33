"""Writes and reads nftables over netlink, without the nft program."""
