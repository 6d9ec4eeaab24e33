"""Keeps the anti-spoofing filters of containers that are not pods in step with their addresses and capabilities.

`weave_py.router.bridge.ports.source_filter` has the theory. Docker's plugin creates a port before its container has a
process, so that port begins with a filter, which is opened here once a process shows CAP_NET_ADMIN. The containers of
an earlier release get their filters here.
"""

import contextlib
import logging
import threading
from collections.abc import Iterable
from typing import TYPE_CHECKING, NamedTuple

from fastdp.anti_spoofing import PortFilter, find_filter
from linux.netlink.rtnetlink import Link, Rtnetlink
from weave_py.router.bridge.ports import source_filter
from weave_py.router.bridge.ports.discovery import NamespaceEntry, identify_namespace
from weave_py.router.bridge.ports.owners import Owner, classify_port, shorten_id
from weave_py.router.bridge.ports.pod_port import parse_pod_alias
from weave_py.router.containers.problems import CONTAINERS_UNFILTERED
from weave_py.shared.runtime.problems import Problem

if TYPE_CHECKING:
    from weave_py.shared.runtime.report_types import FilteredContainer

# A runtime starts the container's program within this time after it has set up the network.
_STARTUP_S = 30.0


class _Filtered(NamedTuple):
    port: str
    container: str
    filter: PortFilter


class ContainerFilters:
    """The filters on one bridge. `proc` is the host's procfs."""

    def __init__(self, proc: str, log: logging.Logger) -> None:
        self._proc = proc
        self._problem = Problem(CONTAINERS_UNFILTERED, log)
        # The lock is held while a filter is read for the report, or closed.
        self._lock = threading.Lock()
        self._filtered: dict[int, _Filtered] = {}
        # The ports that were found to need no filter, and why others have none.
        self._unfiltered: set[int] = set()
        self._errors: dict[int, str] = {}
        # Since when each port has been waiting for its container's program.
        self._starting_since: dict[int, float] = {}
        self._undecided: set[int] = set()

    def plan_retry(self, now: float) -> float | None:
        """Return the seconds until `update` is due, or None. No notification shows that a program has started."""
        return min(((now - self._starting_since[index]) / 2 for index in self._undecided), default=None)

    def update(self, host: Rtnetlink, changed: Iterable[int], now: float) -> None:
        """Follow the changes of these ports or of their containers. Blocks. Raises OSError."""
        ports = []
        for index in self._undecided.union(changed):
            self._undecided.discard(index)
            if (port := host.get_link_by_index(index)) is None:
                self._forget_port(index)
            elif _is_container_port(host, port) and not self._is_exempt(index):
                ports.append(port)
        namespaces = (
            source_filter.find_namespaces(host, {port.peer_nsid for port in ports}, self._proc) if ports else {}
        )
        for port in ports:
            self._errors.pop(port.index, None)
            try:
                self._update_port(host, port, namespaces.get(port.peer_nsid), now)
            except OSError as error:
                # A container that has ended meanwhile needs no filter.
                if _is_container_port(host, port):
                    self._errors[port.index] = error.strerror or str(error)
        self._problem.set_error(next(iter(self._errors.values()), ""))

    def report(self) -> list[FilteredContainer]:
        """Return the containers whose filter has dropped frames, unless it has been opened since."""
        with self._lock:
            states = [(one, one.filter.read()) for one in self._filtered.values()]
        return [
            {"Port": one.port, "Container": one.container, "Dropped": dict(state.dropped)}
            for one, state in states
            if any(state.dropped.values()) and not state.any_source
        ]

    def _is_exempt(self, index: int) -> bool:
        """Whether a container is known to need no filter.

        This spares most of its changes the search for its processes.
        """
        with contextlib.suppress(OSError):
            if (port_filter := find_filter(index)) is None:
                return index in self._unfiltered
            with contextlib.closing(port_filter):
                return port_filter.read().any_source
        return False

    def _update_port(self, host: Rtnetlink, port: Link, namespace: NamespaceEntry | None, now: float) -> None:
        is_capable = None if namespace is None else source_filter.has_net_admin(namespace, self._proc)
        port_filter = find_filter(port.index)
        if port_filter is None and is_capable is False:
            port_filter = source_filter.attach_filter(host, port)
        # A namespace that has neither a process nor a filter may never get a program, so it waits for its next change.
        is_starting = is_capable is None and (namespace is not None or port_filter is not None)
        if is_starting and now < self._starting_since.setdefault(port.index, now) + _STARTUP_S:
            self._undecided.add(port.index)
        if port_filter is None:
            if is_capable:
                self._unfiltered.add(port.index)
            return
        container = port.name if namespace is None else shorten_id(identify_namespace(namespace, self._proc))
        self._replace_filter(port.index, _Filtered(port.name, container, port_filter))
        if is_capable:
            port_filter.permit_any_source()
            return
        port_filter.restore(port.index)
        source_filter.permit_configured(host, port, port_filter)

    def _replace_filter(self, index: int, new: _Filtered | None) -> None:
        with self._lock:
            if (old := self._filtered.pop(index, None)) is not None:
                old.filter.close()
            if new is not None:
                self._filtered[index] = new

    def _forget_port(self, index: int) -> None:
        self._replace_filter(index, None)
        self._unfiltered.discard(index)
        self._errors.pop(index, None)
        self._starting_since.pop(index, None)


def _is_container_port(host: Rtnetlink, port: Link) -> bool:
    """Return whether a port leads to a running interface of `weave attach` or Docker's plugin."""
    if port.peer is None or port.peer_nsid is None or parse_pod_alias(port.alias):
        return False
    # The namespace may have just ended.
    with contextlib.suppress(OSError):
        # Docker sets the interface up after it has added the addresses that the filter already permits.
        if (link := host.get_link_in_namespace(port.peer, port.peer_nsid)) is not None and link.up:
            return classify_port(port.name, link.name) in (Owner.ATTACH, Owner.DOCKER)
    return False
