"""The DNS server shares port 53 with the host's own name server, and passes a firewall's default policy."""

import contextlib
import socket
import threading

import pytest
from dnslib import RR, DNSRecord

from lab.net import inside, run, run_ip
from lab.router import RANGE, socket_in, wait_until
from tests.clusters import cluster
from tests.namespaces import namespace, within
from weave_py.router.bridge.firewall.rules import remove_rules

SERVER, MESH_NAME = "172.17.0.1", "web.weave.local"
OF_MESH, OF_HOST = ["192.0.2.1"], ["192.0.2.2"]


class DockerHost:
    """A host with Docker's bridge, and a container that reaches it through another interface."""

    def __init__(self, testbed, container):
        self.testbed, self.container, self.host = testbed, container, testbed.underlay.host(1).namespace
        run_ip(self.host, "link add docker0 up type bridge", f"addr add {SERVER}/16 dev docker0")
        run_ip(self.host, f"link add gateway up type veth peer eth0 netns {container}")
        run_ip(self.host, "addr add 172.18.0.1/16 dev gateway")
        run_ip(container, "link set eth0 up", "addr add 172.18.0.2/16 dev eth0", "route add default via 172.18.0.1")

    def start(self):
        router = self.testbed.start(1, [], "--docker-bridge", "docker0", "--dns-clients", "172.18.0.0/16")
        router.add_name(MESH_NAME, "weave:extern", OF_MESH[0])
        return router

    def run(self, line):
        return run(*inside(self.host, "sh", "-ec", line))

    def add_dnat(self):
        """Send all queries to the container's gateway."""
        for chain in ("PREROUTING", "OUTPUT"):
            self.run(f"iptables-nft -t nat -A {chain} -p udp --dport 53 -j DNAT --to-destination 172.18.0.1")

    def query(self, name=MESH_NAME, server=SERVER, *, tcp=False, client=None):
        """Return the addresses in the response, or the type of the error."""
        kind, message = socket.SOCK_STREAM if tcp else socket.SOCK_DGRAM, DNSRecord.question(name).pack()
        length = len(message).to_bytes(2, "big") if tcp else b""
        with within(client or self.container, lambda: socket.socket(type=kind)) as sock:
            sock.settimeout(3)
            try:
                sock.connect((server, 53))
                sock.send(length + message)
                return [str(record.rdata) for record in DNSRecord.parse(sock.recv(512)[len(length) :]).rr]
            except OSError as error:
                return type(error)

    @contextlib.contextmanager
    def run_other_server(self, address):
        def answer():
            while (query := udp.recvfrom(512))[0]:
                response = DNSRecord.parse(query[0]).reply()
                response.add_answer(*RR.fromZone(f"{response.q.qname} 0 A {OF_HOST[0]}"))
                udp.sendto(response.pack(), query[1])

        with socket_in(self.host, socket.SOCK_DGRAM) as udp, socket_in(self.host, socket.SOCK_STREAM) as tcp:
            udp.bind((address, 53))
            udp.settimeout(None)
            tcp.bind((address, 53))
            tcp.listen()
            thread = threading.Thread(target=answer)
            thread.start()
            try:
                yield
            finally:
                # This ends the read, although it fails for a socket without a peer.
                with contextlib.suppress(OSError):
                    udp.shutdown(socket.SHUT_RD)
                thread.join()


@pytest.fixture
def site():
    with cluster(ipam=RANGE, dns=True) as testbed, namespace() as container:
        yield DockerHost(testbed, container)


@pytest.mark.gate("router first")
@pytest.mark.parametrize("order", ["router first", "router last"])
def test_both_servers_answer_whichever_starts_first(site, order):
    router = site.start() if order == "router first" else None
    with site.run_other_server("0.0.0.0"):
        router = router or site.start()
        assert site.query() == site.query(tcp=True) == site.query(client=site.host) == OF_MESH
        assert site.query(server="172.18.0.1") == site.query(server="127.0.0.1", client=site.host) == OF_HOST
        assert router.report()["DNS"]["Address"] == f"{SERVER}:53"


def test_checksums_are_right_without_offloads(site):
    site.start()
    site.run("ethtool -K gateway rx off tx off")
    run(*inside(site.container, "ethtool", "-K", "eth0", "rx", "off", "tx", "off"))
    assert site.query() == site.query(tcp=True) == OF_MESH


@pytest.mark.parametrize("address", [SERVER, "0.0.0.0"])
def test_server_at_the_same_address_still_answers_for_other_domains(site, address):
    with site.run_other_server(address):
        site.start()
        wait_until("it is the upstream server", lambda: site.query("db.consul") == OF_HOST, 30)
        assert site.query("other.consul") == OF_HOST and site.query() == OF_MESH


def test_published_port_does_not_take_the_queries_but_the_operators_dnat_does(site):
    site.add_dnat()
    # The router recognises conntrack by its entries, which a host with any traffic has.
    site.run("bash -c 'echo > /dev/udp/172.18.0.2/9'")
    site.start()
    with site.run_other_server("0.0.0.0"):
        assert site.query() == site.query(client=site.host) == OF_MESH
    with site.run_other_server("172.18.0.1"):
        assert site.query() == OF_HOST


def test_published_port_loses_the_queries_once_conntrack_has_entries(site):
    site.add_dnat()
    site.start()
    with site.run_other_server("0.0.0.0"):
        wait_until("the router answers", lambda: site.query() == OF_MESH, 30)


def test_rules_of_a_killed_router_leave_the_port_to_its_successor(site):
    site.start().stop(kill=True)
    assert site.query() is site.query(tcp=True) is ConnectionRefusedError
    with site.run_other_server(SERVER):
        assert site.query() == OF_HOST


def test_operators_rules_see_port_53_in_both_directions(site):
    site.start()
    chain = "chain {0} {{ type filter hook {0} priority 0; {1} accept; {2} gateway drop; }};"
    chains = chain.format("input", "th dport 53", "iifname") + chain.format("output", "ct state established", "oifname")
    site.run(f"nft 'table inet own {{ {chains} }}'")
    assert site.query() == site.query(tcp=True) == OF_MESH


@pytest.mark.parametrize("reload", ["nft flush ruleset", "(echo flush ruleset; nft list ruleset) | nft -f -"])
def test_names_survive_a_reload_of_nftables(site, reload):
    site.start()
    site.run(reload)
    wait_until("names resolve", lambda: site.query() == site.query(tcp=True) == OF_MESH, 30)


@pytest.mark.parametrize("iptables", ["iptables-nft", "iptables-legacy -w 5"])
def test_queries_pass_the_policy_of_iptables_but_not_a_rule(site, iptables):
    site.run(f"{iptables} -A INPUT -i lo -j ACCEPT")
    router = site.start()
    assert "weave" not in site.run(f"{iptables} -S INPUT")
    site.run(f"{iptables} -P INPUT DROP; {iptables} -A INPUT -p icmp -j ACCEPT")
    wait_until("names resolve", lambda: site.query() == site.query(tcp=True) == OF_MESH, 30)
    site.run(f"{iptables} -A INPUT -p udp --dport 53 -j REJECT")
    wait_until("the rule applies", lambda: site.query() is ConnectionRefusedError, 30)
    assert site.query(tcp=True) == OF_MESH
    router.stop()
    within(site.host, remove_rules)
    assert "weave" not in site.run(f"{iptables} -S INPUT")
