"""Sends real packets through the rules of a site, and counts what arrives."""

import contextlib
import socket
from collections.abc import Callable
from ipaddress import ip_address
from typing import Any

from linux.netns import run_in_namespace
from tests.weave_py.policy.cases import Cluster
from tests.weave_py.policy.nodes_kernel import Node
from tests.weave_py.policy.site import Probe, Site
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.model.cluster import Model

Document = dict[str, Any]


def run_case(made: Site, case: Document, options: Options) -> None:
    model = Model()
    cluster = Cluster(case, model)
    nodes = [Node(made, name, model, options) for name in made.hosts]
    try:
        for number, probes in enumerate(cluster.steps(case)):
            dirty = model.take_dirty()
            for node in nodes:
                (node.follow if number else node.start)(dirty)
            for node in nodes:
                node.check()
            wanted = [probe["expect"] == "allow" for probe in probes]
            sent = [_as_sent(made, cluster, probe) for probe in probes]
            found = made.reached(sent, wanted)
            wrong = [probe for probe, was, should in zip(probes, found, wanted, strict=True) if was != should]
            assert wrong == [], f"step {number}: {wrong}"
    finally:
        for node in nodes:
            node.close()


def _as_sent(made: Site, cluster: Cluster, probe: Document) -> Probe:
    source, destination = (str(ip_address(cluster.address(probe[end], probe["family"]))) for end in ("src", "dst"))
    return Probe(made.namespace_of(source), source, destination, probe["protocol"], probe.get("port") or 0)


def count_received(namespace: str, work: Callable[[], None]) -> int:
    """The size of the first datagram for port 4242 that arrives in a namespace during or soon after `work`; or 0."""

    def listen() -> socket.socket:
        sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        sock.bind(("0.0.0.0", 4242))
        sock.settimeout(0.5)
        return sock

    with run_in_namespace(f"/run/netns/{namespace}", listen) as sock:
        work()
        with contextlib.suppress(TimeoutError):
            return len(sock.recv(100))
    return 0
