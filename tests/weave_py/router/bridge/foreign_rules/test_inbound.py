"""Which sources, interfaces and IP versions decide whether the mesh's port counts as closed."""

from tests.namespaces import within
from tests.weave_py.router.bridge.foreign_rules.site import OPEN_PORT, PEER, UPLINK
from tests.weave_py.router.bridge.foreign_rules.test_distributions import load_ufw
from tests.weave_py.router.bridge.foreign_rules.test_tracing import write_chain
from tests.weave_py.router.bridge.iptables import NATIVE
from weave_py.router.bridge.problems.firewall import find_closed_mesh_ports
from weave_py.shared.runtime.check import CheckedHost

PEER6 = "[2001:db8::9]"
ADD_IPV6 = "ip address add 2001:db8::1/64 dev eth0 nodad; ip -6 route add default dev eth0"


def check(site, *peers, **sections):
    rows = [{"Address": f"{peer}:6783", "State": "retrying", "Outbound": True} for peer in peers]
    host = CheckedHost({"Router": {"Connections": rows}, "IPAM": {"Range": "10.32.0.0/12"}, **sections})
    return within(site.host, lambda: list(find_closed_mesh_ports(host)))


def test_only_an_observer_behind_nat_needs_no_open_port(site):
    load_ufw(site, "-A ufw-user-input -p tcp --dport 22 -j ACCEPT")
    laptop = {"Server": False, "NAT": {"BehindNAT": True}}
    assert not check(site, Router=laptop)
    assert not check(site, Router=laptop | {"NAT": {"BehindNAT": None}})
    assert check(site, Router=laptop | {"Server": True})
    assert check(site, Router=laptop | {"NAT": {"BehindNAT": False}})
    assert check(site, Router=laptop, Cluster={})


def test_open_vpn_counts_only_if_a_peer_is_routed_through_it(site):
    site.execute("ip tuntap add vpn mode tun; ip address add 100.64.0.1/10 dev vpn; ip link set vpn up")
    site.execute("ip link set lo up")
    load_ufw(site, "-I INPUT -i vpn -j ACCEPT")
    assert not site.admits_peer() and check(site) and check(site, PEER, UPLINK, "unresolved.example")
    assert not check(site, PEER, "100.64.0.2")


def test_accepted_source_counts_only_if_it_may_be_a_peer(site):
    site.execute("ip address flush dev weave")
    for source in ("127.0.0.0/8", "127.0.0.1", "172.17.0.0/16", "10.32.0.0/12"):
        load_ufw(site, f"-A ufw-user-input -s {source} -j ACCEPT")
        assert not site.admits_peer() and check(site) and check(site, PEER), source
    load_ufw(site, "-A ufw-user-input -s 203.0.113.5 -j ACCEPT")
    assert check(site, PEER) and not check(site, "203.0.113.5") and not check(site)


def test_accepted_mark_counts_only_if_a_rule_sets_it(site):
    load_ufw(site, "-I INPUT -m mark --mark 1 -j ACCEPT")
    for port, is_open in ((80, False), (6783, True)):
        site.execute(f"{NATIVE} -t mangle -A PREROUTING -p tcp --dport {port} -j MARK --set-mark 1")
        assert site.admits_peer() == is_open != bool(check(site, PEER))


def test_plain_iptables_is_reported_until_the_remedy_has_run(site):
    site.execute(f"{ADD_IPV6}; {NATIVE} -A INPUT -p tcp --dport {OPEN_PORT} -j ACCEPT; {NATIVE} -A INPUT -j REJECT")
    (finding,) = check(site)
    assert finding.code == "iptables-blocks-peers" and not site.admits_peer() and not check(site, PEER6)
    assert not check(site, PEER, Cluster={}), "a node has its own check"
    site.execute(finding.remedy.partition(", with ")[2].replace("iptables ", f"{NATIVE} "))
    assert site.admits_peer() and not check(site)
    site.execute("ip6tables-nft -P INPUT DROP")
    assert not check(site) and check(site, PEER6)[0].remedy.startswith("ip6tables -A INPUT -p tcp --dport 6783")


def test_port_that_is_open_only_for_ipv6_is_reported_only_if_peers_need_ipv4(site):
    write_chain(site, "meta nfproto ipv6 tcp dport 6783 accept")
    assert check(site)
    site.execute(ADD_IPV6)
    assert not check(site) and not check(site, PEER6) and not check(site, PEER, PEER6)
    assert check(site, PEER)
    write_chain(site, "ip6 saddr ::1 accept")
    assert check(site) and check(site, PEER6)
