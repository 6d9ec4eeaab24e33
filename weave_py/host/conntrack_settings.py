"""Prepares conntrack for the TCP connections of the flow cache, and undoes that.

Theory of operation

With br_netfilter, conntrack sees the bridge's packets, but of a cached connection only two each second. That has three
effects, and TCP is cached only while all of them are prevented:

- The packets are outside the window that conntrack knows, so they are invalid: not translated, and dropped by
  kube-proxy. The sysctl `tcp_be_liberal` accepts them.
- After 2 GB a reset seems older than the last acknowledgement. The sysctl `tcp_ignore_invalid_rst` accepts it.
- The last packet that conntrack saw may be unacknowledged data or a zero window, after which it forgets an idle
  connection in five minutes. Those two timeouts must be as long as that of established connections.

The sysctls apply to the whole host. The timeouts are set for each connection (`conntrack_rules`) if the kernel can.
The previous values of sysctls are stored in the bridge's alias, which like them lasts until the host restarts.
Source: Documentation/networking/nf_conntrack-sysctl.rst, net/netfilter/nf_conntrack_proto_tcp.c.
"""

import errno
import logging
import re
import time
from collections.abc import Mapping
from typing import NamedTuple

from linux import sysctl
from linux.errors import as_host_error
from linux.netlink.rtnetlink import Link, Rtnetlink
from linux.nft import readback
from linux.nft.ruleset import TCP_TIMEOUTS
from linux.nft.wire import NftError
from weave_py.host import conntrack_rules
from weave_py.host.timing import TIMING

_PREFIX = "netfilter/nf_conntrack_"
_SWITCHES = ("tcp_be_liberal", "tcp_ignore_invalid_rst")
_SHORT_TIMEOUTS = ("max_retrans", "unacknowledged")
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
        self._may_write = may_write
        self._has_timeout_policies = True
        self._resets = 0
        self._next_review = 0.0
        # The previous values of the sysctls that this router or an earlier one has changed.
        self._saved: dict[str, str] = {}
        # Whether conntrack may see the bridge's packets.
        self.is_tracked = True
        # Whether connections have been cached under conntrack, and therefore expire late.
        self.has_long_timeouts = False

    def describe_saved(self) -> dict[str, int]:
        """Return the previous values of the changed sysctls, by their full names."""
        return {_describe_sysctl(name): int(value) for name, value in self._saved.items()}

    def has_tracking_begun(self) -> bool:
        """Return whether br_netfilter was turned on for the host since `reconcile`. This takes microseconds."""
        return not self.is_tracked and any(sysctl.read(name) not in ("", "0") for name in _BR_NETFILTER)

    def reconcile(self) -> Obstacle | None:
        """Make the settings that are allowed and missing. Return None if TCP can be cached. Raises HostError."""
        with as_host_error("unable to prepare conntrack", NftError), Rtnetlink() as host:
            bridge = host.get_link(self._bridge)
            if bridge is None:
                raise OSError(errno.ENODEV, f"bridge {self._bridge} is gone")
            self._save_values(host, bridge, {})
            has_br_netfilter = _has_br_netfilter(host, bridge)
            # Rules of the family `bridge` can enable conntrack without br_netfilter.
            self.is_tracked = has_br_netfilter or readback.has_bridge_tables()
            if has_br_netfilter:
                conntrack_rules.exclude_helpers(self._bridge)
            # Even if nothing is tracked yet: connections that begin just after br_netfilter is loaded need them.
            obstacle = self._require_values(host, bridge, dict.fromkeys(_SWITCHES, 1))
            if obstacle is not None or not self.is_tracked:
                conntrack_rules.remove_rules(conntrack_rules.TCP_CHAINS)
                return obstacle if self.is_tracked else None
            self.has_long_timeouts = True
            timeouts = {state: int(sysctl.read(f"{_PREFIX}tcp_timeout_{state}") or 0) for state in TCP_TIMEOUTS}
            raised = dict.fromkeys(_SHORT_TIMEOUTS, timeouts["established"])
            needs_policy = any(timeouts[state] < value for state, value in raised.items())
            if needs_policy and has_br_netfilter and self._try_timeout_policy(timeouts | raised):
                return None
            obstacle = self._require_values(host, bridge, {f"tcp_timeout_{state}": raised[state] for state in raised})
            if obstacle is None:
                self._ensure_rules(None)
            else:
                conntrack_rules.remove_rules(conntrack_rules.TCP_CHAINS)
            return obstacle

    def _require_values(self, host: Rtnetlink, bridge: Link, minimums: Mapping[str, int]) -> Obstacle | None:
        """Raise sysctls to these values, or return why that is not possible."""
        current = {name: sysctl.read(_PREFIX + name) for name in minimums}
        if absent := [name for name, value in current.items() if not value]:
            remedy = f"use Linux 5.14 or later with the module nf_conntrack, {_USE_OFF}"
            return Obstacle(f"the kernel lacks {_describe_sysctl(absent[0])}", remedy)
        too_low = {name: value for name, value in current.items() if int(value) < minimums[name]}
        for name, value in too_low.items():
            if not self._may_write:
                return Obstacle(f"conntrack sees bridged packets, and {_describe_sysctl(name)} is {value}", _USE_ON)
            # Saved first, so that no change is ever without its previous value.
            self._save_values(host, bridge, {name: value})
            try:
                sysctl.write_or_raise(_PREFIX + name, str(minimums[name]))
            except OSError as error:
                remedy = f"run 'sysctl -w {_describe_sysctl(name)}={minimums[name]}' on the host, {_USE_OFF}"
                return Obstacle(f"unable to set {_describe_sysctl(name)}: {error.strerror}", remedy)
            text = "flow cache: changed %s from %s to %d for the whole host; 'weave reset' restores it"
            self._log.info(text, _describe_sysctl(name), value, minimums[name])
        return None

    def _save_values(self, host: Rtnetlink, bridge: Link, values: Mapping[str, str]) -> None:
        """Add values to the alias; the oldest value of a sysctl stays. A recreated bridge gets all of them again."""
        stored = dict(_SAVED_VALUE.findall(bridge.alias))
        self._saved = {**values, **self._saved, **stored}
        if self._saved != stored:
            words = (f"was:{name}={value}" for name, value in sorted(self._saved.items()))
            host.set_alias(bridge.index, " ".join((_SAVED_VALUE.sub("", bridge.alias), *words)).strip())

    def _try_timeout_policy(self, timeouts: Mapping[str, int]) -> bool:
        """Give new connections these timeouts. Return False if the kernel cannot do that. Raises NftError."""
        try:
            if self._has_timeout_policies:
                self._ensure_rules(timeouts)
        except NftError as error:
            if error.errno not in (errno.ENOENT, errno.EOPNOTSUPP):
                raise
            self._log.info("flow cache: the kernel has no conntrack timeouts per connection: %s", error)
            self._has_timeout_policies = False
        return self._has_timeout_policies

    def _ensure_rules(self, timeouts: Mapping[str, int] | None) -> None:
        if conntrack_rules.ensure_rules(self._bridge, timeouts) or time.monotonic() >= self._next_review:
            conntrack_rules.review_older_connections(self._bridge)
            self._next_review = time.monotonic() + TIMING.older_connections_review_s

    def delete_reset_entries(self) -> None:
        """Delete the entries that have outlived a reset, if there are new ones. Raises HostError."""
        with as_host_error("unable to delete the conntrack entries of reset connections", NftError):
            if (resets := conntrack_rules.count_resets()) != self._resets:
                conntrack_rules.delete_reset_entries()
                self._resets = resets


def restore_settings(bridge: str) -> list[str]:
    """Restore the sysctls and delete the timeout policies. Return the names of what was removed. Raises HostError."""
    removed = []
    with as_host_error("unable to restore the conntrack settings", NftError), Rtnetlink() as host:
        link = host.get_link(bridge)
        for name, value in _SAVED_VALUE.findall("" if link is None else link.alias):
            # The router may have been unable to change it, or the module may be gone.
            if sysctl.read(_PREFIX + name) not in ("", value):
                sysctl.write_or_raise(_PREFIX + name, value)
                removed.append(f"the setting of {_describe_sysctl(name)}, which is {value} again")
        if conntrack_rules.remove_table():
            removed.append(f"table inet {conntrack_rules.TABLE}")
    return removed


def _has_br_netfilter(host: Rtnetlink, bridge: Link) -> bool:
    switches = [sysctl.read(name) for name in _BR_NETFILTER]
    # Without the module the sysctls do not exist, and the bridge's own options have no effect.
    return any(switches) and (bool(set(switches) - {"", "0"}) or any(host.get_netfilter_options(bridge.index)))


def _describe_sysctl(name: str) -> str:
    return f"net.{_PREFIX}{name}".replace("/", ".")
