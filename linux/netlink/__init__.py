"""Netlink: one `codec` and one `session`, and on top of them rtnetlink, XFRM, conntrack and sock_diag."""
