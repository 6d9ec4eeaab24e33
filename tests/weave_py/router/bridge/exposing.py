"""Exposes and hides addresses without a router or a store."""

from ipaddress import IPv4Interface

from weave_py.router.bridge.expose import apply_addresses
from weave_py.router.bridge.firewall.rules import Firewall


def expose_address(rules: Firewall, address: IPv4Interface, masquerade: bool) -> None:
    apply_addresses(rules, rules.plan._replace(exposed={**(rules.plan.exposed or {}), address: masquerade}), address)


def hide_address(rules: Firewall, address: IPv4Interface) -> None:
    exposed = {other: nat for other, nat in (rules.plan.exposed or {}).items() if other != address}
    apply_addresses(rules, rules.plan._replace(exposed=exposed), address)
