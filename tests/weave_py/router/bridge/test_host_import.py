"""What a start makes of the host's address, for each state, kernel and role.

The ring is no input of the import; tests/e2e/test_host_import.py has its cases. Kubernetes has the role `nat`.
"""

import logging
from ipaddress import IPv4Interface, IPv6Interface

import pytest

from weave_py.router.bridge.exposure import Exposure
from weave_py.router.bridge.firewall.plan import FirewallPlan
from weave_py.router.bridge.host_import import Evidence, StateOrigin, import_records
from weave_py.router.bridge.unicast import describe_unusable
from weave_py.shared.ipam.inet6 import Families
from weave_py.shared.store.host_records import HostRecords
from weave_py.shared.store.store import Store

OWN, OWN6, OUTSIDE = IPv4Interface("10.32.0.1/12"), IPv6Interface("fd12::a20:1/108"), IPv4Interface("192.168.200.1/24")
# `plain` is exposed without NAT, `dns6` serves DNS on an IPv6-only host, and `manual` was added by another program.
ROLES = ("nat", "plain", "dns", "dns6", "hidden", "manual")
# `~` is inherited, `-` has no record, and `x` cannot occur. In `rollback`, an earlier release gave the address its
# role. The `backup` is older than the address; one that has it equals `ours`.
TABLE = """
    ours      intact    nat   plain   dns   dns    -  -
    ours      flushed   nat   plain   dns   dns    -  -
    ours      rebooted  nat   plain   dns   dns    -  -
    earlier   intact    nat   plain   dns   ~plain -  -
    earlier   flushed   nat   plain   dns   ~plain -  -
    earlier   rebooted  nat   plain   dns   ~plain -  -
    rollback  intact    nat   plain   dns   dns    -  -
    rollback  flushed   nat   plain   dns   dns    -  -
    rollback  rebooted  nat   plain   dns   dns    -  -
    weave-net intact    ~nat  ~plain  x     x      -  ~plain
    weave-net flushed   ~nat  ~nat    x     x      -  ~nat
    weave-net rebooted  -     -       x     x      -  -
    lost      intact    nat   plain   dns   dns    -  ~plain
    lost      flushed   ~nat  ~nat    ~nat  ~nat   -  ~nat
    lost      rebooted  -     -       -     -      -  -
    deleted   intact    ~nat  ~plain  dns   dns    -  ~plain
    deleted   flushed   ~nat  ~nat    ~nat  ~nat   -  ~nat
    deleted   rebooted  -     -       -     -      -  -
    backup    intact    nat   plain   dns   dns    -  -
    backup    flushed   ~nat  ~nat    ~nat  ~nat   -  -
    backup    rebooted  -     -       -     -      -  -
"""
CELLS = [
    (state, kernel, role, result)
    for state, kernel, *results in map(str.split, TABLE.strip().splitlines())
    for role, result in zip(ROLES, results, strict=True)
    if result != "x"
]
ORIGINS = {
    "earlier": StateOrigin.UNRECORDED,
    "weave-net": StateOrigin.WEAVE_NET,
    "lost": StateOrigin.LOST,
    "deleted": StateOrigin.NEW,
}


def build_start(state: str, kernel: str, role: str) -> tuple[HostRecords, Evidence]:
    is_own, serves_dns = role not in ("hidden", "manual"), role.startswith("dns")
    has_state, ran_ours = state in ("ours", "earlier", "rollback"), state in ("ours", "lost", "deleted", "backup")
    records = HostRecords(dns=OWN) if serves_dns else HostRecords({OWN: role == "nat"})
    present = [] if kernel == "rebooted" or role == "hidden" else [OWN if is_own else OUTSIDE]
    closed = [str(OWN.network), *([str(OWN6.network)] if ran_ours and role == "dns6" else [])]
    return records if has_state and is_own else HostRecords(), Evidence(
        ORIGINS.get(state, StateOrigin.OURS),
        present,
        present6=[OWN6] if present and role == "dns6" else [],
        marked=present if ran_ours and is_own else [],
        leases={OWN.ip: True} if is_own and (has_state or state == "weave-net") else {},
        reserved=[],
        masqueraded=([str(OWN.network)] if role == "nat" else []) if kernel == "intact" else None,
        closed=closed if serves_dns and kernel == "intact" else [],
        is_ipv6_only=role == "dns6",
        forwarded=[str(OWN.network)] if is_own and (state, kernel) == ("weave-net", "intact") else [],
    )


def describe_records(records: HostRecords) -> str:
    roles = ("~" * (cidr in records.inherited) + ("nat" if nat else "plain") for cidr, nat in records.exposed.items())
    return " ".join(roles) or ("dns" if records.dns else "-")


@pytest.mark.parametrize(("state", "kernel", "role", "result"), CELLS)
def test_import_gives_the_result_of_the_table_and_later_starts_keep_it(state, kernel, role, result):
    stored, found = build_start(state, kernel, role)
    records = import_records(stored, found)
    assert describe_records(records) == result
    later = found._replace(origin=StateOrigin.OURS)
    assert import_records(records, later) == records
    assert import_records(records, later._replace(marked=[], leases={}, masqueraded=None, closed=[])) == records
    is_restored = "~" not in result or records.dns is not None
    assert describe_records(import_records(records, later._replace(present=[]))) == (result if is_restored else "-")


@pytest.mark.parametrize("floating", ["10.32.0.99/12", "10.32.0.99/32"])
@pytest.mark.parametrize("is_leased", [False, True])
@pytest.mark.parametrize("role", ["nat", "plain", "hidden"])
def test_neither_a_lease_nor_the_rules_of_the_hosts_address_prove_a_floating_one(floating, is_leased, role):
    (stored, found), floating = build_start("weave-net", "intact", role), IPv4Interface(floating)
    leases = found.leases | ({floating.ip: True} if is_leased else {})
    records = import_records(stored, found._replace(present=[*found.present, floating], leases=leases))
    assert records.list_presumed() == [floating]
    exposure = Exposure(FirewallPlan("weave"), None, None, logging.getLogger(), records=records)
    assert list(exposure.gateways) == found.present


def test_backup_with_a_former_dns_address_does_not_expose_the_current_one():
    _, found = build_start("backup", "intact", "dns")
    assert import_records(HostRecords(dns=IPv4Interface("10.32.0.9/12")), found) == HostRecords(dns=OWN)


@pytest.mark.parametrize(("role", "has_gateway"), [("dns6", False), ("plain", True), ("hidden", False)])
def test_first_cni_container_exposes_an_upgraded_ipv6_only_host_unless_the_operator_has(role, has_gateway):
    records = import_records(*build_start("earlier", "intact", role))
    exposure = Exposure(FirewallPlan("weave"), None, None, logging.getLogger(), records=records)
    exposure.families = lambda: Families(order=(6,))
    assert bool(exposure.gateways) is has_gateway


def test_host_that_becomes_ipv6_only_at_the_upgrade_is_not_exposed():
    stored, found = build_start("earlier", "intact", "dns")
    assert import_records(stored, found._replace(is_ipv6_only=True)) == stored


def test_inherited_address_that_an_earlier_release_hides_stays_hidden(tmp_path):
    store, records = (
        Store(f"{tmp_path}/weave"),
        HostRecords({OWN: True, OUTSIDE: False}, OWN, {OWN: True, OUTSIDE: False}),
    )
    store.set_host_records(records)
    assert (store.host_records(), store.exposed()) == (records, [(str(OWN), True)])
    store.remove_exposed(str(OWN))
    assert store.host_records() == records.hide(OWN)
    store.close()


def test_only_host_addresses_are_usable():
    for cidr in ("0.0.0.0/32", "224.0.0.5/24", "127.0.0.2/8", "10.32.0.0/12", "10.47.255.255/12", "255.255.255.255/32"):
        assert describe_unusable(IPv4Interface(cidr))
    for cidr in ("10.40.0.0/12", "10.0.0.0/31", "10.0.0.0/32", "240.0.0.1/8"):
        assert not describe_unusable(IPv4Interface(cidr))


@pytest.mark.parametrize("kernel", ["intact", "flushed"])
def test_floating_address_that_is_first_on_the_bridge_loses_against_an_older_lease(kernel):
    (stored, found), floating = build_start("weave-net", kernel, "nat"), IPv4Interface("10.32.0.99/12")
    found = found._replace(present=[floating, OWN], leases={OWN.ip: True, floating.ip: True})
    assert import_records(stored, found).list_presumed() == [floating]


def test_example_in_the_docstring_holds():
    marked, proven, presumed = present = list(map(IPv4Interface, ("10.32.0.1/12", "10.64.0.1/24", "10.32.0.9/12")))
    found = Evidence(StateOrigin.LOST, present, (), {marked}, {}, (), {"10.32.0.0/12", "10.64.0.0/24"}, (), False)
    ours = HostRecords().expose(marked, True).inherit(proven, True, is_repaired=True)
    assert import_records(HostRecords(), found) == ours.inherit(presumed, True, is_repaired=False)
    assert import_records(ours, found._replace(origin=StateOrigin.OURS)) == ours
