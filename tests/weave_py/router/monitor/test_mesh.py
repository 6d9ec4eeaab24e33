"""The mesh monitor on real routers."""

import json
from typing import Any

import pytest

from lab.router import Router, peer_name, wait_until
from tests.clusters import cluster, mesh_links

pytestmark = pytest.mark.release


def view(router: Router) -> dict[str, Any]:
    return dict(json.loads(router.get("/status/mesh", accept="application/json")))


def link(router: Router, one: int, other: int) -> dict[str, Any]:
    ends = {peer_name(one), peer_name(other)}
    return next((row for row in view(router)["Links"] if {row["One"], row["Other"]} == ends), {"State": "none"})


def test_every_node_shows_all_links_and_a_broken_one() -> None:
    with cluster(ipam="10.32.0.0/12") as made:
        made.start_all(3)
        made.await_links(mesh_links(3))
        pod = made.attach(2)
        third = made.routers[3]
        wait_until("host 3 knows the round trip of 1 and 2", lambda: link(third, 1, 2).get("RoundTripSeconds"), 60)
        wait_until("both ends report it", lambda: link(third, 1, 2)["State"] == "well", 20)
        assert link(third, 1, 2)["Path"] == "sleeve"
        wait_until("host 3 knows the pod", lambda: pod.namespace in str(view(third)["Nodes"]), 30)
        # Nothing passes between the two any more; both report that to host 3.
        for protocol in ("udp", "tcp"):
            made.underlay.block(1, 2, protocol)
            made.underlay.block(2, 1, protocol)
        wait_until("host 3 sees that the link is broken", lambda: link(third, 1, 2)["State"] == "broken", 200)
        text = third.weave("status", "mesh")
        assert "1 broken" in text.splitlines()[0]
        assert "host1 - host2  broken" in text


def test_ping_reaches_nodes_and_pods_and_events_survive_a_restart() -> None:
    with cluster(ipam="10.32.0.0/12", dns=True) as made:
        made.start_all(3, "--ipalloc-range6", "auto")
        made.await_links(mesh_links(3))
        made.await_routes()
        pod = made.attach(2)
        made.routers[2].add_name("web.weave.local", pod.namespace, pod.address)
        first = made.routers[1]
        wait_until("the pod is known", lambda: pod.namespace in str(view(first)["Nodes"]), 30)
        wait_until("the name is known", lambda: "web" in first.get("/status/dns"), 30)
        for word in ("host2", pod.address, "web"):
            output = first.weave("ping", word)
            assert "in user space (sleeve), frames of 60 bytes: 5 of 5 came back" in output
            assert ("answers (ARP)" in output) == (word != "host2")
            assert "  link: direct\n" in output
        output = first.weave("ping", pod.addresses[1])
        assert f"{pod.addresses[1]} answers (neighbour discovery): 5 of 5" in output
        assert "BROKEN" not in output
        fresh = made.attach(1, container=4)
        assert "answers (ARP)" in first.weave("ping", fresh.namespace), "attached a moment ago"
        for number in (5, 6, 7):
            fresh = made.attach(2, container=number)
            assert "answers (ARP)" in first.request_ok("POST", f"/ping/{fresh.namespace}"), "not yet published"
        assert first.weave("status", "mesh", "host3", "host2").startswith("host3 to host2: direct\n")
        assert "no host is called" in first.request("GET", "/status/mesh/host1/host9").text
        # Two routers can agree on a ring without the third.
        made.attach(3)
        wait_until("host 1 knows that host 3 owns addresses", lambda: "(host3)" in first.get("/status/ipam"), 30)
        # One timeline of everybody, also of what was before a restart.
        made.routers[3].stop()
        events = "host1 [host3]  link down: "
        wait_until("host 1 records that host 3 left", lambda: events in first.weave("events", "--node", "host1"), 60)
        # It owns addresses, so it does not vanish from the picture.
        wait_until("host 3 is shown as gone", lambda: "host3  gone" in first.weave("status", "mesh"), 60)
        assert "1 node gone" in first.weave("status", "mesh")
        assert events in first.weave("events", "--node", "host1"), "by the name that people know"
        made.start(3, [1, 2])
        made.await_links(mesh_links(3))
        wait_until("host 3 has recorded both starts", lambda: first.weave("events").count("host3  router") == 2, 60)


def test_router_with_no_events_flag_records_nothing() -> None:
    with cluster() as made:
        router = made.start(1, [], "--no-events")
        assert json.loads(router.get("/events"))["Events"] == []
