"""A stand-in for kube-proxy that serves the gateway's node port, from its EndpointSlice."""

import contextlib
import threading
from collections.abc import Iterator, Sequence
from functools import partial

from lab.net import inside, run
from linux.netlink.conntrack import delete_udp_entries
from linux.netns import run_in_namespace
from tests.weave_py.shared.kube_api.objects import Objects
from tests.weave_py.shared.kube_api.resources import StatusError
from weave_py.kubernetes.clusters.names import GATEWAY_NAME, MESH_PORT, NAMESPACE

NODE_PORT = 30783
_POLL_INTERVAL_S = 0.05
# kube-proxy's minSyncPeriod: under load a change takes this long.
_SYNC_DELAY_S = 1.0


def _read_endpoint(objects: Objects) -> str:
    try:
        endpoints = objects.get("endpointslices", f"{GATEWAY_NAME}-ipv4", NAMESPACE).get("endpoints")
    except StatusError:
        return ""
    return str(endpoints[0]["addresses"][0]) if endpoints else ""


def _is_local(objects: Objects) -> bool:
    return bool(objects.get("services", GATEWAY_NAME, NAMESPACE)["spec"]["externalTrafficPolicy"] == "Local")


def _program_node(namespace: str, endpoint: str, *, keeps_source: bool) -> None:
    """As kube-proxy does: DNAT, masquerade with random ports, drop invalid packets, and then forget UDP flows."""
    match = f"iifname eth0 meta l4proto {{ tcp, udp }} th dport {NODE_PORT}"
    source_nat = "" if keeps_source else "ct status dnat masquerade fully-random;"
    script = f"""add table ip proxy
        flush table ip proxy
        table ip proxy {{
            chain into {{ type nat hook prerouting priority dstnat; {match} dnat to {endpoint}:{MESH_PORT}; }}
            chain out {{ type nat hook postrouting priority srcnat - 1; {source_nat} }}
            chain pass {{ type filter hook forward priority filter; ct state invalid drop; }}
        }}
    """
    run(*inside(namespace, "nft", "-f", "-"), stdin=script)
    run_in_namespace(f"/run/netns/{namespace}", partial(delete_udp_entries, NODE_PORT))


@contextlib.contextmanager
def serve_node_port(objects: Objects, namespaces: Sequence[str]) -> Iterator[None]:
    """Lead the node port of these nodes to the Service's endpoint. Only the first endpoint has no delay."""
    stopping = threading.Event()

    def follow_endpoint() -> None:
        programmed = ""
        while not stopping.wait(_POLL_INTERVAL_S):
            if (endpoint := _read_endpoint(objects)) not in ("", programmed):
                stopping.wait(_SYNC_DELAY_S if programmed else 0)
                for namespace in namespaces:
                    _program_node(namespace, endpoint, keeps_source=_is_local(objects))
                programmed = endpoint

    thread = threading.Thread(target=follow_endpoint, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopping.set()
        thread.join()
