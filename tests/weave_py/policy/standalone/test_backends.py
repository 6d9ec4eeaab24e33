"""Policy over the devices and routes of Flannel's tunnels. `script/test-guest` has a kernel with all of them."""

from base64 import b64encode
from functools import partial

import pytest
from nacl.public import PrivateKey
from pyroute2 import WireGuard

from lab.kubernetes.other_networks import VXLAN_PORT, list_pod_cidrs
from lab.net import LabError, inside, run
from lab.router import wait_until
from tests.weave_py.policy.site import Probe
from tests.weave_py.policy.standalone.bed import FREE, NEW, REMOTE, THIRD, WAIT_S, Bed

pytestmark = pytest.mark.release
_DEVICE, _WIREGUARD_PORT = "flannel", 51820
_REMOTE_TUNNEL = "10.244.2.0"


def connect_nodes(bed: Bed, backend: str) -> None:
    """Route the pods' IPv4 packets through a tunnel."""
    keys = {number: PrivateKey.generate() for number in (1, 2)}
    for own, other in ((1, 2), (2, 1)):
        node, subnet = f"n{own}", list_pod_cidrs(other)[0]
        local, remote = (bed.place.underlay.host(number).address for number in (own, other))
        options, route = {
            "vxlan": (f"id 1 remote {remote} dstport {VXLAN_PORT}", f"{subnet} via 10.244.{other}.0 onlink"),
            "ipip": (f"local {local}", f"{subnet} via {remote} onlink"),
            "wireguard": ("", "10.244.0.0/16"),
        }[backend]
        try:
            bed.run(f"ip link add {_DEVICE} up type {backend} {options}", node)
        except LabError as error:
            if "Unknown device type" not in str(error):
                raise
            pytest.skip(f"this kernel has no {backend}: script/test-guest --release tests/weave_py/policy/standalone")
        bed.run(f"ip address add 10.244.{own}.0 dev {_DEVICE}", node)
        bed.run(f"ip route delete {subnet}", node)
        bed.run(f"ip route add {route} dev {_DEVICE}", node)
        if backend == "wireguard":
            bed.place.on_host(node, partial(_add_wireguard_peer, keys[own], keys[other], remote, subnet))
    if backend == "wireguard":
        # If both ends send at once, their handshakes can cross, and are repeated only after 5 s.
        run(*inside(bed.place.pods[REMOTE], "ping", "-c1", f"-w{WAIT_S}", "10.244.1.0"))


def _add_wireguard_peer(own: PrivateKey, other: PrivateKey, address: str, subnet: str) -> None:
    private, public = (b64encode(bytes(key)).decode() for key in (own, other.public_key))
    peer = {"public_key": public, "allowed_ips": [subnet], "endpoint_addr": address, "endpoint_port": _WIREGUARD_PORT}
    with WireGuard() as netlink:
        netlink.set(_DEVICE, private_key=private, listen_port=_WIREGUARD_PORT, peer=peer)


@pytest.mark.parametrize("backend", ["vxlan", "wireguard", "ipip"])
def test_node_is_ready_and_enforces_policies_over_a_tunnel(bed: Bed, backend: str) -> None:
    connect_nodes(bed, backend)
    node = bed.place.underlay.host(2).address
    rules = [
        {"from": [{"namespaceSelector": {}}], "ports": [{"port": 81}]},
        {"from": [{"ipBlock": {"cidr": f"{node}/32"}}], "ports": [{"port": 82}]},
    ]
    spec = {"podSelector": {}, "ingress": rules}
    bed.objects.put("networkpolicies", {"metadata": {"name": "allow", "namespace": "jail"}, "spec": spec})
    bed.add_pod("shop/free", FREE)
    bed.add_pod("jail/new", NEW)
    bed.start("--ipblocks-match-bridges")
    bed.expect_open((FREE, REMOTE), (REMOTE, FREE))
    bed.expect_closed((NEW, REMOTE), (REMOTE, NEW))
    clients = (bed.place.pods[REMOTE], REMOTE), (bed.place.hosts["n2"], _REMOTE_TUNNEL)
    probes = [Probe(*client, NEW, "TCP", port) for client in clients for port in (81, 82)]
    wanted = [True, False, False, True]
    assert bed.place.reached(probes, wanted) == wanted
    assert f"src {_REMOTE_TUNNEL}" in bed.run(f"ip route get {NEW}", "n2")
    assert ("ipip" in bed.daemon.status()["network"]["limits"]) == (backend == "ipip")


def test_pod_sends_nothing_through_the_ipip_device_of_a_node(bed: Bed) -> None:
    def list_arrivals() -> list[bool]:
        return [bool(bed.list_arrivals(pair, sender=FREE)) for pair in ((REMOTE, THIRD), (THIRD, REMOTE))]

    connect_nodes(bed, "ipip")
    bed.add_pod("shop/free", FREE)
    bed.add_pod("shop/third", THIRD)
    in_pod = partial(run, "ip", "-n", bed.place.pods[FREE], "-batch", "-")
    in_pod(stdin=f"link add inner up type ipip local {FREE}")
    for number, target in ((1, THIRD), (2, REMOTE)):
        in_pod(stdin=f"route add {target} via {bed.place.underlay.host(number).address} dev inner onlink")
    wait_until("both nodes decapsulate", lambda: all(list_arrivals()), WAIT_S)
    bed.start()
    assert not any(list_arrivals())
