"""What each weave-http has been sent and has reported, and which ports must therefore be closed. Sans-IO.

A report expires: a process that hangs cannot apply changes, so its proxies stop counting. During an upgrade two
processes serve each pod, and a port is open if all whose proxies run enforce it.
"""

from collections.abc import Container, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import product

from weave_py.kubernetes.http_policy.planner import PlannedProxy
from weave_py.kubernetes.http_policy.wire import SESSION_TIMEOUT_S, PeerAddresses, ProxyReport, ProxySpec
from weave_py.policy.model.cluster import ClosedPort


@dataclass(slots=True)
class AgentSession:
    """What one weave-http process has been sent, and has reported."""

    serial: int = 0
    # This and `peers` are the state after the answer with this `serial`.
    proxies: Mapping[str, ProxySpec] = field(default_factory=dict)
    peers: PeerAddresses = field(default_factory=dict)
    reports: dict[str, ProxyReport] = field(default_factory=dict)
    expires: float = 0.0
    rank: tuple[float, ...] = ()

    def is_current(self, proxies: Mapping[str, ProxySpec], peers: PeerAddresses) -> bool:
        return bool(self.serial) and (self.proxies, self.peers) == (proxies, peers)

    def encode_changes(self, proxies: Mapping[str, ProxySpec], peers: PeerAddresses) -> dict[str, object]:
        """Return the next answer, and count it as sent."""
        specs: dict[str, object] = dict.fromkeys(self.proxies.keys() - proxies.keys())
        specs |= {name: spec._asdict() for name, spec in proxies.items() if spec != self.proxies.get(name)}
        members: dict[str, object] = dict.fromkeys(self.peers.keys() - peers.keys())
        for name, addresses in peers.items():
            if addresses is not self.peers.get(name):
                before = self.peers.get(name, frozenset())
                members[name] = [list(addresses - before), list(before - addresses)]
        self.serial, self.proxies, self.peers = self.serial + 1, proxies, peers
        return {"serial": self.serial, "whole": self.serial == 1, "guards": specs, "peers": members}


class AgentSessions:
    """The sessions of the weave-http processes on this node."""

    def __init__(self) -> None:
        # The mode of the newest pod, which it outlasts. Its predecessor still asks, and may even restart.
        self.is_off = False
        self._sessions: dict[str, AgentSession] = {}

    @property
    def has_agent(self) -> bool:
        return bool(self._sessions)

    def record_request(
        self,
        agent: str,
        serial: int,
        reports: dict[str, ProxyReport],
        off: bool,
        now: float,
        rank: tuple[float, ...] = (),
    ) -> AgentSession:
        session = self._sessions.get(agent)
        if all(other.rank <= rank for other in self._sessions.values()):
            self.is_off = off
        if session is None or session.serial != serial:
            session = self._sessions[agent] = AgentSession(rank=rank)
        session.reports, session.expires = reports, now + SESSION_TIMEOUT_S
        return session

    def expire_sessions(self, now: float) -> None:
        self._sessions = {agent: session for agent, session in self._sessions.items() if session.expires > now}

    def limit_reports(self, proxies: Mapping[str, ProxySpec]) -> None:
        """Forget all other proxies and ports. They are being removed, and must be reported anew if they return."""
        for session in self._sessions.values():
            session.reports = {
                name: report._replace(enforced=[port for port in report.enforced if port in proxies[name].enforced])
                for name, report in session.reports.items()
                if name in proxies
            }

    def forget_reports(self, names: Container[str]) -> None:
        """Forget the reports about proxies that another process removes. A killed process must not vouch for them."""
        for session in self._sessions.values():
            session.reports = {name: report for name, report in session.reports.items() if name not in names}

    def list_closed_ports(self, name: str, proxy: PlannedProxy) -> Iterator[ClosedPort]:
        """List the ports to close.

        Until the sandbox is finished, a runtime such as Kata Containers may still take its packets past the proxy. The
        kubelet's postStart hook precedes the status that shows this, so the node itself need not wait.
        """
        working = [report for report in self._list_reports(name) if not (report.error or proxy.error)]
        has_started = any(report.has_started for report in working)
        for port, (address, text) in product(
            proxy.spec.enforced, zip(proxy.addresses, proxy.spec.addresses, strict=True)
        ):
            is_proxied = bool(working) and all(port in one.enforced and text in one.addresses for one in working)
            if not (is_proxied and has_started):
                yield ClosedPort(address, port, spares_node=is_proxied)

    def describe_fault(self, name: str, proxy: PlannedProxy) -> str:
        """Why a proxy is not in force; empty if it is."""
        reports = self._list_reports(name)
        if proxy.error:
            return proxy.error
        if not reports:
            return "weave-http does not run on this node, or has not reported on it"
        if all(report.error for report in reports):
            return reports[0].error
        if absent := set(proxy.spec.addresses).difference(*(report.addresses for report in reports)):
            return f"its address {min(absent)} is not in the sandbox that has the proxy"
        if any(not port.spares_node for port in self.list_closed_ports(name, proxy)):
            return "weave-http has not applied its rules yet"
        return next((report.warning for report in reports if report.warning), proxy.rules.warning)

    def _list_reports(self, name: str) -> list[ProxyReport]:
        return [session.reports[name] for session in self._sessions.values() if name in session.reports]
