"""Reads the netfilter rules of other programs, and finds out what they do to our packets.

`nftables` and `xtables` decode rules into the `model`, and `chains` reads them from the kernel. A diagnosis builds a
packet (`packets`), asks `tracing` for its outcome, and derives a command from the rule that dropped it (`remedies`).
"""
