"""Root on a guest borrows addresses, answers for a server, and offers names and routes."""

import contextlib
import json
import shlex

import pytest

from lab.router import wait_until
from tests.console_sessions import await_success, open_hosts, run_ok
from tests.e2e.test_join import expect_refusal, invite
from tests.e2e.test_members import await_lookup

pytestmark = pytest.mark.timeout(600)

_RECORD = """
import socket
sock = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
sock.bind(("::", 7000))
while True:
    print(sock.recv(99).decode(), flush=True)
"""
_SEND = """
import socket, sys
source, destination, text = sys.argv[1:]
sock = socket.socket(socket.AF_INET6 if ":" in source else socket.AF_INET, socket.SOCK_DGRAM)
sock.bind((source, 0))
sock.sendto(text.encode(), (destination, 7000))
"""
# A gratuitous ARP request, and an unsolicited neighbour advertisement.
_ANNOUNCE = """
import ipaddress, socket, sys
from weave_py.router.bridge.inet6 import ALL_NODES_MAC, build_advertisement
ipv4, ipv6 = map(ipaddress.ip_address, sys.argv[1:])
sock = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)
sock.bind(("weave", 0))
mac = sock.getsockname()[4]
arp = bytes.fromhex("0001080006040001") + mac + ipv4.packed + bytes(6) + ipv4.packed
sock.sendto(arp, ("weave", 0x0806, 0, 0, bytes([255] * 6)))
sock.sendto(build_advertisement(mac, ipv6, False), ("weave", 0x86DD, 0, 0, ALL_NODES_MAC))
"""


def python(program, *arguments):
    return shlex.join(("python", "-c", program, *arguments))


def read_member(shell, name):
    return next(row for row in json.loads(run_ok(shell, "weave members --json")) if row["Name"] == name)


def await_addresses(shell, name):
    wait_until(f"{name} has addresses", lambda: len(read_member(shell, name)["Addresses"]) == 2, 90, 0.5)
    return read_member(shell, name)["Addresses"]


def await_path(shell, name, kind):
    def has_kind():
        paths = json.loads(run_ok(shell, "weave report"))["Router"]["Paths"] or ()
        return any((path["NickName"], path["Kind"]) == (name, kind) for path in paths)

    wait_until(f"the path to {name} is {kind}", has_kind, 120, 1)


@contextlib.contextmanager
def block(shell, match):
    rules = f"chain out {{ type filter hook output priority 0; oifname eth0 {match} drop; }}"
    run_ok(shell, f"nft 'table inet test {{ {rules}; }}'")
    yield
    run_ok(shell, "nft delete table inet test")


class Site:
    """A hub, a server that records datagrams, an administrator whose host is off, and a laptop with these flags."""

    def __init__(self, shells, flags, rules):
        self.hub, self.server, self.admin, self.laptop = shells.values()
        run_ok(self.hub, "weave init --ipalloc-range6 auto")
        for name, words in (("server", ""), ("admin", "--group admins"), ("laptop", flags)):
            run_ok(shells[name], invite(self.hub, f"{name} {words}"))
        self.addresses = {name: await_addresses(self.server, name) for name in ("server", "admin", "laptop")}
        self.macs = {name: read_member(self.hub, name)["Peer"] for name in self.addresses}
        if rules:
            run_ok(self.hub, f"echo '{rules}' | weave access apply -")
            await_success(self.server, f"weave access explain {self.addresses['admin'][1]} server:8080")
        run_ok(self.admin, "weave stop")
        run_ok(self.server, f"({python(_RECORD)} > /run/received &)")
        self._round = 0

    def _send(self, sources, text):
        for source, destination in zip(sources, self.addresses["server"], strict=True):
            run_ok(self.laptop, python(_SEND, source, destination, f"{self._round}:{text}{6 if ':' in source else 4}"))

    def _list_received(self):
        lines = (line.partition(":") for line in run_ok(self.server, "cat /run/received").split())
        return {text for number, _, text in lines if number == str(self._round)}

    def await_own_datagrams(self, text):
        def arrive():
            self._send(self.addresses["laptop"], text)
            return {f"{text}4", f"{text}6"} <= self._list_received()

        wait_until("the laptop's own datagrams arrive", arrive, 90, 0.5)

    def list_forgeries(self):
        """Return what the laptop has achieved with a borrowed address, a borrowed MAC address, and announcements."""
        self._round += 1
        self.await_own_datagrams("before")
        for address in self.addresses["server"]:
            await_success(self.hub, f"ping -c 1 -W 1 {address}")
            run_ok(self.laptop, f"ip neighbour replace {address} dev weave lladdr {self.macs['server']}")
        for address in self.addresses["admin"]:
            run_ok(self.laptop, f"ip address add {address} dev weave {'nodad' * (':' in address)}")
        self._send(self.addresses["admin"], "address")
        for address in self.addresses["admin"]:
            run_ok(self.laptop, f"ip address delete {address}/{128 if ':' in address else 32} dev weave")
        # The router would undo a change of the bridge's own address.
        rule = f"udp dport 7000 ether saddr set {self.macs['admin']}"
        run_ok(
            self.laptop, f"nft 'table bridge test {{ chain out {{ type filter hook output priority 0; {rule}; }}; }}'"
        )
        self._send(self.addresses["laptop"], "mac")
        run_ok(self.laptop, "nft delete table bridge test")
        run_ok(self.laptop, python(_ANNOUNCE, *self.addresses["server"]))
        self.await_own_datagrams("after")
        achieved = {text for text in self._list_received() if not text.startswith(("before", "after"))}
        for kind, address in zip(("arp", "nd"), self.addresses["server"], strict=True):
            if self.macs["server"] not in run_ok(self.hub, f"ip neighbour show {address} dev weave"):
                achieved.add(kind)
            run_ok(self.laptop, f"ip neighbour delete {address} dev weave")
        return achieved


@contextlib.contextmanager
def open_site(flags, rules=""):
    with open_hosts("hub", "server", "admin", "laptop") as shells:
        yield Site(shells, flags, rules)


def test_guest_forges_nothing_on_a_direct_link_through_a_relay_or_over_tcp():
    with open_site("--group guests") as site:
        await_path(site.laptop, "server", "direct")
        assert site.list_forgeries() == set()
        with block(site.laptop, "ip daddr 192.168.1.12 meta l4proto udp"):
            await_path(site.laptop, "server", "relayed")
            assert site.list_forgeries() == set()
            run_ok(site.laptop, "nft add rule inet test out oifname eth0 meta l4proto udp drop")
            wait_until(
                "TCP carries frames",
                lambda: '"tcp"' in run_ok(site.laptop, "weave report -f '{{json .Router.Paths}}'"),
                120,
                1,
            )
            assert site.list_forgeries() == set()


def test_member_that_becomes_a_guest_loses_its_forgeries_containers_names_and_routes():
    with open_site("") as site:
        hub, server, laptop = site.hub, site.server, site.laptop
        box = run_ok(laptop, "ip netns add box && weave attach box").split()[0]
        run_ok(laptop, f"weave dns-add {box} box -h db.weave.local && weave route offer 192.168.7.0/24")
        run_ok(hub, "weave route approve laptop 192.168.7.0/24")
        ping_from_box = f"ip netns exec box ping -c 1 -W 1 {site.addresses['server'][0]}"
        await_success(laptop, ping_from_box)
        await_success(server, "ip route show table all | grep 192.168.7.0/24 && weave dns-lookup db | grep .")
        assert site.list_forgeries() == {"address4", "address6", "mac4", "mac6", "arp", "nd"}

        assert run_ok(hub, "weave access group laptop guests") == "laptop is now in guests.\n"
        run_ok(hub, "ip neighbour flush dev weave")
        assert site.list_forgeries() == set()
        assert laptop.run(ping_from_box)[0] == 1
        await_lookup(server, "db", "")
        await_success(server, "! ip route show table all | grep 192.168.7.0/24")
        expect_refusal(hub, "weave route approve laptop exit", "no route leads through the guest laptop")
        expect_refusal(laptop, "weave rmpeer admin", "a guest takes over no addresses")
        await_success(laptop, f"weave doctor --json | grep 'is a guest, so the mesh drops the packets of.*{box}'")

        # The server's own address, under the guest's name and on its bridge.
        address = site.addresses["server"][0]
        run_ok(laptop, f"ip address add {address} dev weave")
        run_ok(laptop, f"curl -sfX PUT 127.0.0.1:6784/name/weave:expose/{address} -d fqdn=laptop.weave.local")
        await_success(server, f"weave status dns | grep -E '^laptop +{address} '")
        assert set(run_ok(server, "weave dns-lookup laptop").split()) <= set(site.addresses["laptop"])
        assert await_addresses(server, "laptop") == site.addresses["laptop"]
        assert json.loads(run_ok(server, "weave report"))["Bindings"]["Contested"] == {}
        run_ok(hub, f"ip neighbour flush dev weave && ping -c 1 -W 5 {address}")


def test_absent_administrators_address_passes_the_rules_from_a_member_but_not_from_a_guest():
    with open_site("", "allow admins -> server tcp:8080\nallow * -> server udp:7000") as site:
        hub, laptop = site.hub, site.laptop
        run_ok(site.server, "(python -m http.server -b :: -d /run 8080 > /dev/null 2>&1 &)")
        requests = []
        for source, server in zip(site.addresses["admin"], site.addresses["server"], strict=True):
            # The router would advertise an address on its bridge, which then counts as the laptop's.
            run_ok(laptop, f"ip address add {source} dev lo")
            # Even the replies find their way.
            run_ok(site.server, f"ip neighbour replace {source} dev weave lladdr {site.macs['laptop']}")
            run_ok(laptop, f"ip neighbour replace {server} dev weave lladdr {site.macs['server']}")
            requests.append(f"curl -sgm 2 --interface {source} {f'[{server}]' if ':' in server else server}:8080")
            await_success(laptop, requests[-1])
        run_ok(hub, "weave access group laptop guests")
        site.await_own_datagrams("after")
        assert [laptop.run(request)[0] for request in requests] == [28, 28]


def test_members_whose_only_udp_path_passes_a_guest_use_tcp():
    with open_hosts("hub", "server", "laptop") as shells:
        hub, server, laptop = shells.values()
        run_ok(hub, "weave init")
        run_ok(laptop, invite(hub, "laptop --group guests"))
        run_ok(server, invite(hub, "server"))
        await_path(server, "laptop", "direct")
        with block(server, "ip daddr 192.168.1.11 meta l4proto udp"):
            await_path(server, "hub", "tcp")
            await_success(server, f"ping -c 1 -W 1 {run_ok(hub, 'weave expose').strip()}")


def test_host_that_was_off_during_the_invitation_confines_a_guest_that_withholds_the_document():
    with open_hosts("hub", "server", "laptop") as shells:
        hub, server, laptop = shells.values()
        run_ok(hub, "weave init")
        run_ok(server, invite(hub, "server"))
        address = run_ok(server, "weave expose").strip()
        run_ok(server, "weave stop")
        run_ok(laptop, invite(hub, "laptop --group guests"))
        run_ok(hub, "weave stop")
        # Without its state, the router has no document to pass on.
        run_ok(laptop, "weave stop && rm /var/lib/weave/*data.sqlite* && weave launch")
        run_ok(server, "weave launch && weave connect 192.168.1.13")
        await_path(server, "laptop", "direct")
        await_success(laptop, "ip -4 address show weave | grep inet")
        assert laptop.run(f"ping -c 2 -W 1 {address}")[0] == 1
        assert json.loads(run_ok(server, "weave report"))["Router"]["Frames"]["guest"]
        run_ok(hub, "weave launch")
        await_success(laptop, f"ping -c 1 -W 1 {address}")


def test_guest_without_dns_gets_its_address():
    with open_hosts("hub", "laptop") as shells:
        hub, laptop = shells.values()
        run_ok(hub, "weave init")
        run_ok(laptop, invite(hub, "laptop --group guests").replace("weave join", "weave join --no-dns"))
        await_success(laptop, f"ping -c 1 -W 1 {run_ok(hub, 'weave expose').strip()}")
