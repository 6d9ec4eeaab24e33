"""Prepares conntrack for the TCP connections of the flow cache, and undoes that.

With br_netfilter, conntrack sees the bridge's packets, but misses most of a cached connection's. The eBPF programs keep
it up to date (fastdp/include/connections.h). A segment can still arrive before such an update, and seem to be outside
the window. Conntrack would not translate it, and the endpoint would answer with a reset. TCP is therefore cached only
with the sysctl `tcp_be_liberal`, which applies to the whole host.

The previous values of sysctls are stored in the bridge's alias, which like them lasts until the host restarts.
Source: Documentation/networking/nf_conntrack-sysctl.rst.
"""

import errno
import logging
import re
from collections.abc import Mapping
from typing import NamedTuple

from linux import sysctl
from linux.errors import as_host_error
from linux.netlink.rtnetlink import Link, Rtnetlink
from linux.nft import readback
from linux.nft.own_tables import FLOW_CACHE, SENDER_LABELS
from linux.nft.ruleset import Family
from linux.nft.wire import NftError
from weave_py.router.flow_cache import conntrack_rules

_PREFIX = "netfilter/nf_conntrack_"
_LIBERAL = "tcp_be_liberal"
_LONG_LIFETIME_S = 30.0
# An entry can expire one lifetime earlier than without the cache, so that must be a small part of these timeouts.
_TIMEOUTS, _LIFETIMES_PER_TIMEOUT = ("established", "unacknowledged", "max_retrans"), 10
_BR_NETFILTER = ("bridge/bridge-nf-call-iptables", "bridge/bridge-nf-call-ip6tables")
_SAVED_VALUE = re.compile(r" ?\bwas:(tcp_\w+)=(\d+)")
_USE_ON = "start the router with --flow-cache on, which changes this setting for the whole host"
_USE_OFF = "or start the router with --flow-cache off"


class Obstacle(NamedTuple):
    """Why TCP cannot be cached, and what to do about it."""

    reason: str
    remedy: str


class ConntrackSettings:
    """The settings for one bridge. Sysctls are changed only if `may_write`. Methods block for a millisecond."""

    def __init__(self, bridge: str, log: logging.Logger, *, may_write: bool) -> None:
        self._bridge = bridge
        self._log = log
        self.may_write = may_write
        # The previous values of the sysctls that this router or an earlier one has changed.
        self._saved: dict[str, str] = {}
        # Whether the IP hooks see the bridge's packets, and whether conntrack may.
        self.has_br_netfilter = self.is_tracked = True
        # The seconds for which an established TCP connection may be cached.
        self.long_lifetime = 0.0

    def describe_saved(self) -> dict[str, int]:
        """Return the previous values of the changed sysctls, by their full names."""
        return {_describe_sysctl(name): int(value) for name, value in self._saved.items()}

    def has_tracking_begun(self) -> bool:
        """Return whether br_netfilter was turned on for the host since `reconcile`. This takes microseconds."""
        return not self.has_br_netfilter and any(sysctl.read(name) not in ("", "0") for name in _BR_NETFILTER)

    def reconcile(self) -> Obstacle | None:
        """Make the settings that are allowed and missing. Return None if TCP can be cached. Raises HostError."""
        with as_host_error("unable to prepare conntrack", NftError), Rtnetlink() as host:
            bridge = host.get_link(self._bridge)
            if bridge is None:
                raise OSError(errno.ENODEV, f"bridge {self._bridge} is gone")
            self._save_values(host, bridge, {})
            self.has_br_netfilter = _has_br_netfilter(host, bridge)
            # Rules of the family `bridge` can enable conntrack without br_netfilter. Our labels do not.
            tables = set(readback.list_tables(Family.BRIDGE)) - {SENDER_LABELS.name}
            self.is_tracked = self.has_br_netfilter or bool(tables)
            self.long_lifetime = _fit_lifetime_to_timeouts() if self.is_tracked else _LONG_LIFETIME_S
            obstacle = self._require_liberal(host, bridge) if self.is_tracked else None
            if self.has_br_netfilter:
                conntrack_rules.ensure_rules(self._bridge, follows_tcp=obstacle is None)
            else:
                conntrack_rules.ensure_chains({})
            return obstacle

    def _require_liberal(self, host: Rtnetlink, bridge: Link) -> Obstacle | None:
        """Set the sysctl, or return why that is not possible."""
        name, value = _describe_sysctl(_LIBERAL), sysctl.read(_PREFIX + _LIBERAL)
        if not value:
            return Obstacle(f"the kernel lacks {name}", f"load the module nf_conntrack, {_USE_OFF}")
        if value != "0":
            return None
        if not self.may_write:
            return Obstacle(f"conntrack sees bridged packets, and {name} is 0", _USE_ON)
        # The value is saved first, so that no change is ever without its previous value.
        self._save_values(host, bridge, {_LIBERAL: value})
        try:
            sysctl.write_or_raise(_PREFIX + _LIBERAL, "1")
        except OSError as error:
            return Obstacle(
                f"unable to set {name}: {error.strerror}", f"run 'sysctl -w {name}=1' on the host, {_USE_OFF}"
            )
        self._log.info("flow cache: changed %s from 0 to 1 for the whole host; 'weave reset' restores it", name)
        return None

    def _save_values(self, host: Rtnetlink, bridge: Link, values: Mapping[str, str]) -> None:
        """Add values to the alias. The oldest value of a sysctl stays. A recreated bridge gets all of them again."""
        stored = dict(_SAVED_VALUE.findall(bridge.alias))
        self._saved = {**values, **self._saved, **stored}
        if self._saved != stored:
            words = (f"was:{name}={value}" for name, value in sorted(self._saved.items()))
            host.set_alias(bridge.index, " ".join((_SAVED_VALUE.sub("", bridge.alias), *words)).strip())


def restore_settings(bridge: str) -> list[str]:
    """Restore the sysctls and delete the rules. Return the names of what was removed. Raises HostError."""
    removed = []
    with as_host_error("unable to restore the conntrack settings", NftError), Rtnetlink() as host:
        link = host.get_link(bridge)
        for name, value in _SAVED_VALUE.findall("" if link is None else link.alias):
            # The router may have been unable to change it, or the module may be gone.
            if sysctl.read(_PREFIX + name) not in ("", value):
                sysctl.write_or_raise(_PREFIX + name, value)
                removed.append(f"the setting of {_describe_sysctl(name)}, which is {value} again")
        if FLOW_CACHE.remove():
            removed.append(str(FLOW_CACHE))
    return removed


def _fit_lifetime_to_timeouts() -> float:
    timeouts = (int(sysctl.read(f"{_PREFIX}tcp_timeout_{name}") or 0) for name in _TIMEOUTS)
    return min(_LONG_LIFETIME_S, min(timeouts) / _LIFETIMES_PER_TIMEOUT)


def _has_br_netfilter(host: Rtnetlink, bridge: Link) -> bool:
    switches = [sysctl.read(name) for name in _BR_NETFILTER]
    # Without the module the sysctls do not exist, and the bridge's own options have no effect.
    return any(switches) and (bool(set(switches) - {"", "0"}) or any(host.get_netfilter_options(bridge.index)))


def _describe_sysctl(name: str) -> str:
    return f"net.{_PREFIX}{name}".replace("/", ".")
