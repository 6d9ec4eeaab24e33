"""With the chart's defaults, the flow cache runs beside kube-proxy and weave-npc, and yields to an operator's rule."""

import json
import socket
from typing import Any

import pytest

from lab.environment import uses_offload
from lab.kubernetes.cluster import TIMEOUT_S, Cluster
from lab.kubernetes.connectivity import start_web_pods
from lab.kubernetes.pods import ECHO_PORT
from lab.kubernetes.product import run_weave
from lab.router import wait_until
from tests.kubernetes.traffic import create_echo_service, start_isolated_pod

_SMALL, _LARGE = b"small", bytes(1200)


@pytest.mark.skipif(not uses_offload(), reason="the flow cache and direct routing are off: unset WEAVE_TEST_OFFLOAD")
def test_cache_yields_to_a_rule_that_drops_large_datagrams(cluster: Cluster, namespace: str) -> None:
    client, *_, server = start_web_pods(cluster, namespace)
    start_isolated_pod(cluster, client)
    create_echo_service(cluster, client, server)

    def read_cache() -> Any:
        return json.loads(run_weave(cluster, server.node, "report"))["FlowCache"]

    def count_large_echoes() -> int:
        """Each large datagram precedes a small one, whose echo ends the wait."""
        count = 0
        for _ in range(100):
            flow.send(_LARGE)
            flow.send(_SMALL)
            while flow.recv(2000) != _SMALL:
                count += 1
        return count

    def is_cached() -> bool:
        hits = read_cache()["Counts"]["hits"]
        return count_large_echoes() > 0 and read_cache()["Counts"]["hits"] >= hits + 100

    with client.open_socket(socket.SOCK_DGRAM, server.addresses[0]) as flow:
        flow.settimeout(TIMEOUT_S)
        flow.connect((server.addresses[0], ECHO_PORT))
        wait_until("the flow is cached", is_cached, TIMEOUT_S)
        assert (read_cache()["Protocols"], read_cache()["JudgingRules"]) == (["tcp", "udp"], [])
        rule = f"FORWARD -p udp --dport {ECHO_PORT} -m length --length 1000:65535 -j DROP".split()
        server.node.run("iptables", "-I", *rule)
        wait_until("the rule is found", lambda: read_cache()["JudgingRules"], TIMEOUT_S)
        # A late echo from before the rule may still be waiting.
        count_large_echoes()
        assert (count_large_echoes(), read_cache()["Protocols"]) == (0, ["tcp"])
        server.node.run("iptables", "-D", *rule)
        wait_until("the flow is cached again", is_cached, TIMEOUT_S)
