"""Applies the plan to nftables and conntrack, and records dropped packets."""
