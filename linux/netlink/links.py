"""Single look-ups of interfaces and addresses in the calling thread's namespace, each in a session of its own."""

from linux.netlink.rtnetlink import Link, Rtnetlink


def links() -> tuple[Link, ...]:
    with Rtnetlink() as netlink:
        return netlink.links()


def by_name(name: str) -> Link | None:
    with Rtnetlink() as netlink:
        return netlink.link(name)


def by_index(index: int) -> Link | None:
    with Rtnetlink() as netlink:
        return netlink.link_at(index)


def exists(name: str) -> bool:
    return by_name(name) is not None


def addresses(index: int) -> list[str]:
    """Return the addresses of an interface as `ip/prefix`, except link-local ones."""
    with Rtnetlink() as netlink:
        return netlink.addresses(index)


def own_addresses() -> frozenset[str]:
    """Return all addresses of this host, without prefix lengths."""
    with Rtnetlink() as netlink:
        return frozenset(cidr.partition("/")[0] for cidr in netlink.addresses())


def ports(bridge: str) -> tuple[Link, ...]:
    """Return the ports of a bridge; none if it does not exist."""
    all_links = links()
    master = next((link.index for link in all_links if link.name == bridge), None)
    return () if master is None else tuple(link for link in all_links if link.master == master)


def namespace_number(descriptor: int) -> int | None:
    """Return the nsid of the namespace with this file descriptor; None if it has not been assigned one."""
    with Rtnetlink() as netlink:
        return netlink.namespace_number(descriptor)
