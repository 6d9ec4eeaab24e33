"""No Prometheus counter of the router or of weave-npc falls when links, pods and policies end."""

import socket
import subprocess
from collections.abc import Callable

from prometheus_client.parser import text_string_to_metric_families

from lab.router import RANGE, peer_name, socket_in, wait_until
from tests.clusters import cluster, mesh_links
from tests.namespaces import namespace, run
from tests.prometheus import PROGRAMS, needed
from tests.weave_py.policy.cases import policy
from tests.weave_py.policy.daemons import DENIED_CLIENT, daemons, nft, reaches
from tests.weave_py.policy.daemons import cluster as api_server
from tests.weave_py.policy.populated import populated
from tests.weave_py.router.cni.plugin import Plugin

pytestmark = needed
# These names are those of Weave Net 2.8.
LINT_EXCEPTIONS = ("weave_ipam_unreachable_count ",)


class Scraper:
    """Compares every scrape with all earlier ones."""

    def __init__(self, fetch: Callable[[], str]) -> None:
        self._fetch = fetch
        self._highest: dict[str, float] = {}

    def scrape(self) -> dict[str, float]:
        samples = [
            (f"{sample.name}{sorted(sample.labels.values())}", sample.value)
            for family in text_string_to_metric_families(self._fetch())
            if family.type in ("counter", "histogram")
            for sample in family.samples
        ]
        values = dict(samples)
        assert len(values) == len(samples), "a series occurs twice"
        assert {key: (self._highest[key], value) for key, value in samples if value < self._highest.get(key, 0)} == {}
        self._highest |= values
        return values

    def read_sum(self, name: str, label: str = "") -> float:
        return sum(value for key, value in self.scrape().items() if key.startswith(name) and label in key)

    def await_rise(self, name: str, label: str, cause: Callable[[], object]) -> None:
        before = self.read_sum(name, label)

        def has_risen() -> bool:
            cause()
            return self.read_sum(name, label) > before

        wait_until(f"{name} {label} rises", has_risen, 60)

    def check_with_promtool(self) -> None:
        command = [PROGRAMS / "promtool", "check", "metrics"]
        done = subprocess.run(command, input=self._fetch(), capture_output=True, text=True, check=False)
        assert [line for line in done.stderr.splitlines() if not line.startswith(LINT_EXCEPTIONS)] == []


def test_router_counters_never_decrease() -> None:
    with cluster(ipam=RANGE, dns=True, fastdp=True) as testbed, namespace() as pod:
        path = testbed.directory / "h1/weaver.sock"
        first = testbed.start(1, [], "--socket", str(path))
        first.await_ring()
        testbed.start(2, [1])
        testbed.await_links(mesh_links(2))
        scraper, plugin = Scraper(lambda: first.get("/metrics")), Plugin(testbed.directory, path, path.parent / "cni")
        gateway = plugin.add("a" * 64, pod)["ips"][0]["gateway"]
        run("ip", "-n", pod, "address", "add", "10.47.0.9/32", "dev", "eth0")
        with (
            socket_in(pod, socket.SOCK_DGRAM) as forged,
            socket_in(pod, socket.SOCK_DGRAM) as honest,
            socket_in(testbed.underlay.host(2).namespace, socket.SOCK_DGRAM) as peer,
        ):
            forged.bind(("10.47.0.9", 0))
            datagram = bytes.fromhex(peer_name(2).replace(":", "")) + b"\xff" * 20
            scraper.await_rise("weave_container_drops", "to-mesh-ports", lambda: honest.sendto(b"x", (gateway, 6783)))
            scraper.await_rise("weave_container_drops", "source-ipv4", lambda: forged.sendto(b"x", (gateway, 9)))
            sleeve = testbed.address(1), 6783
            scraper.await_rise("weave_sleeve_events", "foreign-address", lambda: peer.sendto(datagram, sleeve))
        scraper.check_with_promtool()

        # Another exposed address rewrites the packet rules, and with them their counter.
        first.request_ok("POST", "/expose/10.98.0.1/24")
        scraper.scrape()
        plugin.delete("a" * 64, pod)
        wait_until("the pod has ended", lambda: bool(scraper.scrape()) and "a" * 64 not in first.get("/ip"), 30)
        scraper.await_rise("weave_connection_terminations", "", testbed.routers[2].stop)
        assert scraper.read_sum("weave_sleeve_events", "foreign-address") > 0, "the series outlives the link"
        testbed.start(2, [1])
        scraper.await_rise("weave_connection_bytes", peer_name(2), lambda: None)
        testbed.await_links(mesh_links(2))
        scraper.scrape()


def test_policy_controller_counters_never_decrease() -> None:
    with populated() as place, api_server(place) as (server, url), daemons(place, url, nodes=["n1"]) as (daemon,):
        scraper, isolating = Scraper(lambda: daemon.fetch("/metrics")[1]), policy("front", {})

        def count_drops() -> None:
            for _ in range(2):
                scraper.await_rise("weavenpc_drops", "front", lambda: reaches(place, DENIED_CLIENT))

        isolating["spec"]["ingress"] = []
        server.objects.put("networkpolicies", isolating)
        count_drops()
        scraper.check_with_promtool()
        repairs = scraper.read_sum("weavenpc_repairs", "")
        nft(place, "delete table inet weave_npc")
        wait_until("the table is restored", lambda: scraper.read_sum("weavenpc_repairs", "") > repairs, 60)
        count_drops()
        server.objects.remove("networkpolicies", "front", isolating["metadata"]["namespace"])
        wait_until("the policy has ended", lambda: not scraper.read_sum("weavenpc_drops", "front"), 30)
        server.objects.put("networkpolicies", isolating)
        count_drops()
