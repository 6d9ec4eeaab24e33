"""Injects and heals each kind of fault.

A fault is a generator that injects the fault, yields, and heals it. It may then yield again, and do what an operator
would do once the hosts reach each other. An instantaneous fault is injected at the end of its step, so that the time to
heal counts from that moment.
"""

import contextlib
import errno
import json
import os
import signal
import urllib.parse
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from lab.chaos.cluster import Cluster, Node
from lab.chaos.nat import LAN, insert_gateway
from lab.chaos.plan import Fault, Kind, Release
from lab.chaos.services import Services
from lab.chaos.switch import sent_by, sent_to
from lab.chaos.workload import Workload
from lab.net import LabError, inside, run
from lab.router import peer_name, wait_until
from lab.wan.gateway import Nat

Phases = Iterator[None]
_TIMEOUT_S = 45.0
_SMALL_MTU, _MTU = 1400, 1500
_UDP = "meta l4proto udp"
_GATEWAY = "10.99.0.254"


class UnavailableError(Exception):
    """This machine cannot produce the fault. The message is the reason."""


@dataclass(frozen=True, slots=True)
class Site:
    """A fault, with the cluster, the workload and the Services that it acts on."""

    fault: Fault
    cluster: Cluster
    workload: Workload
    services: Services

    @property
    def host(self) -> int:
        return self.fault.host

    @property
    def node(self) -> Node:
        return self.cluster.nodes[self.fault.host]

    @property
    def other_node(self) -> Node:
        return self.cluster.nodes[self.fault.other]


# --- the router's process and state ---


def _restart_router(site: Site) -> Phases:
    site.node.stop(kill=site.fault.kind is Kind.KILL)
    yield
    site.cluster.start(site.host)
    yield
    if site.node.release is Release.WEAVE_NET:
        # Weave Net stores no names; its script registers them again.
        site.workload.register_names_again(site.host)


def _replace_router(site: Site) -> Phases:
    yield
    old = site.node.process
    assert old is not None
    site.cluster.start(site.host, {"WEAVE_REPLACE": "1"}, wait=False)
    try:
        wait_until("the replaced router has ended", lambda: old.poll() is not None, _TIMEOUT_S, 0.05)
    finally:
        old.kill()
    site.node.await_answer()


def _change_data_path(site: Site) -> Phases:
    site.node.stop()
    site.node.fastdp = not site.node.fastdp
    yield
    site.cluster.start(site.host)


def _suspend_router(site: Site) -> Phases:
    # The whole process group is stopped, since Weave Net's router is a child of the started process.
    os.killpg(site.node.pid, signal.SIGSTOP)
    yield
    os.killpg(site.node.pid, signal.SIGCONT)


def _reboot_host(site: Site) -> Phases:
    for container in site.workload.list_containers(site.host):
        site.workload.end(container)
    site.cluster.power_off(site.host)
    yield
    site.cluster.power_on(site.host)


def _damage_state(site: Site) -> Phases:
    site.node.stop()
    if site.fault.kind is Kind.STATE_LOST:
        site.node.remove_state()
    else:
        site.node.restore_state()
    yield
    site.cluster.start(site.host)
    yield
    site.workload.register_names_again(site.host)


def _fill_disk(site: Site) -> Phases:
    filler = site.node.filler
    try:
        with filler.open("wb", buffering=0) as file:
            while True:
                file.write(bytes(1 << 20))
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
    yield
    filler.unlink()


def _skew_clock(site: Site) -> Phases:
    """Restart the router with a skewed clock, and correct the clock while it runs."""
    library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
    if library is None:
        raise UnavailableError("libfaketime is not installed (script/bootstrap --all)")
    offset = site.node.directory / "clock-offset"
    offset.write_text(f"{site.fault.amount:+d}\n")
    site.node.stop()
    variables = {
        "LD_PRELOAD": str(library),
        "FAKETIME_TIMESTAMP_FILE": str(offset),
        "FAKETIME_CACHE_DURATION": "1",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        "FAKETIME_FORCE_MONOTONIC_FIX": "0",
    }
    site.cluster.start(site.host, variables)
    yield
    offset.with_suffix(".new").write_text("+0\n")
    offset.with_suffix(".new").replace(offset)


# --- kernel objects that the router created ---


def _make_removal(device: str, *command: str) -> Callable[[Site], Phases]:
    """Return a fault that runs a command for each interface whose name begins with `device`. {} is the name."""

    def inject(site: Site) -> Phases:
        yield
        names = [name for name in site.node.list_interfaces() if name.startswith(device)]
        if not names:
            raise UnavailableError(f"the host has no interface {device}")
        for name in names:
            run(*inside(site.node.host.namespace, *(argument.format(name) for argument in command)))

    return inject


def _flush_rules(site: Site) -> Phases:
    yield
    site.services.reload_firewall(site.host)


def _reset_port_flags(site: Site) -> Phases:
    yield
    for name in sorted({"vethwe-sleeve", "vxlan-6784"} & site.node.list_interfaces().keys()):
        site.node.run_ip("link", "set", name, "type", "bridge_slave", "isolated", "off", "flood", "on")


# --- commands of an operator ---


def _forget_peer(site: Site) -> Phases:
    ends = [(site.node, site.other_node), (site.other_node, site.node)]
    targets = site.cluster.variant.targets
    dialling = [(node, peer) for node, peer in ends if peer.host.number in targets(node.host.number)]
    for node, peer in dialling:
        node.request_ok("POST", f"/forget?peer={peer.host.address}")
    rules = site.cluster.switch.drop(*_match_between([site.host], [site.fault.other]))
    yield
    site.cluster.switch.restore(rules)
    for node, peer in dialling:
        node.request_ok("POST", f"/connect?peer={peer.host.address}")


def _remove_peer(site: Site) -> Phases:
    site.node.stop()
    # The other fault of the step may keep the peer from noticing the stop, or from storing the result.
    with contextlib.suppress(LabError):
        path = f"/peer/{peer_name(site.host)}"
        wait_until("rmpeer succeeds", lambda: site.other_node.request("DELETE", path).status < 300, 5.0)
    yield
    site.cluster.start(site.host)


def _rotate_password(site: Site) -> Phases:
    """Some hosts miss the new password, since the step's other fault was injected before."""
    node, password = site.node, f"{site.node.password}!"
    node.request_ok("POST", f"/password?{urllib.parse.urlencode({'password': password})}")
    yield
    yield

    def finish() -> bool:
        status = json.loads(node.request_ok("GET", "/password"))
        if status["Lacking"]:
            node.request_ok("POST", "/password/give?" + "&".join(f"peer={row['Name']}" for row in status["Lacking"]))
        return status["Peers"] == len(site.cluster.nodes) - 1 and node.request("POST", "/password/finish").status == 200

    wait_until("'weave password finish' succeeds", finish, _TIMEOUT_S, 0.5)
    for member in site.cluster.nodes.values():
        member.password = password


# --- the underlay ---


def _match_between(here: list[int], there: list[int]) -> list[str]:
    return [f"{sent_by(*here)} {sent_to(*there)}", f"{sent_by(*there)} {sent_to(*here)}"]


def _match_packets(fault: Fault, hosts: list[int]) -> list[str]:
    """The nft expressions for the packets that a fault of the underlay drops."""
    host, pair = fault.host, [fault.host, fault.other]
    both_ways = {
        Kind.ISOLATE_HOST: "",
        Kind.CUT_TCP: "meta l4proto tcp",
        Kind.CUT_UDP: _UDP,
        Kind.CUT_VXLAN: "udp dport 6784",
        Kind.LOSS: f"numgen random mod 100 < {fault.amount}",
        Kind.DROP_LARGE: f"{_UDP} meta length > {_SMALL_MTU}",
    }
    if fault.kind in both_ways:
        return [f"{direction(host)} {both_ways[fault.kind]}" for direction in (sent_by, sent_to)]
    return {
        Kind.ISOLATE_PAIR: _match_between(pair, [other for other in hosts if other not in pair]),
        Kind.CUT_LINK: _match_between([host], [fault.other]),
        Kind.CUT_INBOUND: [sent_to(host)],
        Kind.CUT_OUTBOUND: [sent_by(host)],
        Kind.CUT_UDP_ONE_WAY: [f"{sent_by(host)} {sent_to(fault.other)} {_UDP}"],
    }[fault.kind]


def _drop_packets(site: Site) -> Phases:
    rules = site.cluster.switch.drop(*_match_packets(site.fault, list(site.cluster.nodes)))
    yield
    site.cluster.switch.restore(rules)


def _lower_mtu(site: Site) -> Phases:
    site.cluster.underlay.set_mtu(site.host, _SMALL_MTU)
    yield
    site.cluster.underlay.set_mtu(site.host, _MTU)


def _take_interface_down(site: Site) -> Phases:
    site.node.run_ip("link", "set", "eth0", "down")
    yield
    site.node.run_ip("link", "set", "eth0", "up")
    site.node.run_ip("route", "replace", "default", "via", _GATEWAY)


def _change_address(site: Site) -> Phases:
    """The host has another address for a while, as with a wrong DHCP lease."""

    def renumber(old: str, new: str) -> None:
        commands = f"addr del {old}/24 dev eth0\naddr add {new}/24 dev eth0\nroute replace default via {_GATEWAY}\n"
        run("ip", "-n", site.node.host.namespace, "-batch", "-", stdin=commands)

    usual, temporary = site.node.host.address, f"10.99.0.{100 + site.host}"
    renumber(usual, temporary)
    yield
    renumber(temporary, usual)


def _move_behind_nat(site: Site) -> Phases:
    """Each of two hosts moves behind a gateway of its own, so that they need hole punching or a relay."""
    nat = Nat.SYMMETRIC if site.fault.kind is Kind.SYMMETRIC_NAT else Nat.PORT_PRESERVING
    switch = site.cluster.underlay.switch
    with insert_gateway(switch, site.node.host, nat), insert_gateway(switch, site.other_node.host, nat):
        yield


def _reboot_gateway(site: Site) -> Phases:
    """A host moves behind a gateway, which loses its mappings as soon as the host has connected through it."""
    with insert_gateway(site.cluster.underlay.switch, site.node.host, Nat.SYMMETRIC) as gateway:
        command = inside(site.node.host.namespace, "ss", "-Htn", "state", "established", "src", LAN)
        # The host may have nobody to dial, or the step's other fault may prevent it.
        with contextlib.suppress(LabError):
            wait_until("the host has connected through its gateway", lambda: bool(run(*command)), 10.0)
        gateway.reboot()
        yield


_DELETE = ("ip", "link", "del", "{}")
INJECTORS: dict[Kind, Callable[[Site], Phases]] = {
    Kind.KILL: _restart_router,
    Kind.STOP: _restart_router,
    Kind.REPLACE: _replace_router,
    Kind.OTHER_DATA_PATH: _change_data_path,
    Kind.SUSPEND: _suspend_router,
    Kind.REBOOT: _reboot_host,
    Kind.STATE_LOST: _damage_state,
    Kind.STATE_OLD: _damage_state,
    Kind.DISK_FULL: _fill_disk,
    Kind.CLOCK: _skew_clock,
    Kind.FLUSH_RULES: _flush_rules,
    Kind.REMOVE_VXLAN: _make_removal("vxlan-6784", *_DELETE),
    Kind.REMOVE_QDISC: _make_removal("vxlan-6784", "tc", "qdisc", "del", "dev", "{}", "clsact"),
    Kind.REMOVE_CONTROL_TAP: _make_removal("vethwe-ctl", *_DELETE),
    Kind.REMOVE_SLEEVE_TAP: _make_removal("vethwe-sleeve", *_DELETE),
    Kind.RESET_PORT_FLAGS: _reset_port_flags,
    Kind.FORGET: _forget_peer,
    Kind.RMPEER: _remove_peer,
    Kind.ROTATE_PASSWORD: _rotate_password,
    Kind.ISOLATE_HOST: _drop_packets,
    Kind.ISOLATE_PAIR: _drop_packets,
    Kind.CUT_LINK: _drop_packets,
    Kind.CUT_INBOUND: _drop_packets,
    Kind.CUT_OUTBOUND: _drop_packets,
    Kind.CUT_TCP: _drop_packets,
    Kind.CUT_UDP: _drop_packets,
    Kind.CUT_UDP_ONE_WAY: _drop_packets,
    Kind.CUT_VXLAN: _drop_packets,
    Kind.LOSS: _drop_packets,
    Kind.DROP_LARGE: _drop_packets,
    Kind.LOWER_MTU: _lower_mtu,
    Kind.INTERFACE_DOWN: _take_interface_down,
    Kind.NEW_ADDRESS: _change_address,
    Kind.NAT: _move_behind_nat,
    Kind.SYMMETRIC_NAT: _move_behind_nat,
    Kind.NAT_REBOOT: _reboot_gateway,
}
