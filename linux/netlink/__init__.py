"""Netlink protocols: rtnetlink, XFRM, conntrack and sock_diag."""
