"""The addresses that network policy counts as this node's own."""

from ipaddress import ip_address

from tests.namespaces import namespace, run, within
from weave_py.policy.kernel import bridge


def test_point_to_point_link_contributes_the_local_address_and_not_the_peer() -> None:
    with namespace() as node:
        run("ip", "-n", node, "address", "add", "192.0.2.1", "peer", "192.0.2.2", "dev", "lo")
        addresses = within(node, bridge.list_node_addresses)
    assert ip_address("192.0.2.1").packed in addresses
    assert ip_address("192.0.2.2").packed not in addresses
