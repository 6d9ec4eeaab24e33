"""Each interface and lease has one owner, whichever release or program has created it."""

from ipaddress import IPv4Address

import pytest

from weave_py.hosts.docker.reservations import AUXILIARY, GATEWAY
from weave_py.router.bridge.ports.discovery import AttachedContainer
from weave_py.router.bridge.ports.docker_port import DockerPort
from weave_py.router.bridge.ports.owners import EXPOSED, HolderKind, Owner, classify_holder


@pytest.mark.parametrize(
    ("ident", "port", "interface", "has_pod_alias", "owner"),
    [
        (EXPOSED, "weave", "weave", False, Owner.HOST),
        ("web", "vethwepl1234", "ethwe", False, Owner.ATTACH),
        ("podman", "vethwepl1234", "ethwe", True, Owner.CNI),
        ("pod of Weave Net", "vethwepl1234", "eth0", False, Owner.CNI),
        ("pod on another bridge", "", "eth0", True, Owner.CNI),
        ("endpoint", "vethwl12345", "ethwe0", False, Owner.DOCKER),
        ("guest", "veth7", "ethwe", False, Owner.OTHER),
    ],
)
def test_port_and_interface_decide_the_owner(ident, port, interface, has_pod_alias, owner):
    assert AttachedContainer(ident, port, "", None, interface, "", (), has_pod_alias=has_pod_alias).owner is owner


@pytest.mark.parametrize(
    ("ident", "kind"),
    [
        (EXPOSED, HolderKind.HOST),
        (f"{GATEWAY}10.32.0.1", HolderKind.HOST),
        (f"{AUXILIARY}10.32.0.1", HolderKind.HOST),
        ("10.32.0.1", HolderKind.ANONYMOUS),
        (DockerPort("network", "endpoint", "10.32.0.1/12").ident, HolderKind.ENDPOINT),
        ("docker", HolderKind.CONTAINER),
    ],
)
def test_identifier_decides_the_kind_of_holder(ident, kind):
    assert classify_holder(ident, IPv4Address("10.32.0.1")) is kind
