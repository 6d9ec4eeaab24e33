"""Looks up network interfaces, their addresses, and ports of a bridge. Source: rtnetlink(7)."""

from linux.netlink.rtnetlink import Link, Rtnetlink


def links() -> tuple[Link, ...]:
    """All interfaces of the calling thread's namespace; repeated if they change during the listing."""
    with Rtnetlink() as host:
        return host.links()


def by_name(name: str) -> Link | None:
    """The interface with this name."""
    with Rtnetlink() as host:
        return host.link(name)


def exists(name: str) -> bool:
    """Whether an interface with this name exists."""
    return by_name(name) is not None


def by_index(index: int) -> Link | None:
    """The interface with this index."""
    with Rtnetlink() as host:
        return host.link_at(index)


def addresses(index: int) -> list[str]:
    """The addresses of an interface, `ip/prefix`, without link-local ones."""
    with Rtnetlink() as host:
        return host.addresses(index)


def own_addresses() -> frozenset[str]:
    """All addresses of this host, without prefix length."""
    with Rtnetlink() as host:
        return frozenset(text.partition("/")[0] for text in host.addresses())


def ports(bridge: str) -> tuple[Link, ...]:
    """The ports of a bridge; none if there is no such bridge."""
    found = links()
    master = next((link.index for link in found if link.name == bridge), None)
    return () if master is None else tuple(link for link in found if link.master == master)


def namespace_number(descriptor: int) -> int | None:
    """The number that our namespace has for another one; None if it has none."""
    with Rtnetlink() as host:
        return host.namespace_number(descriptor)
