"""Helpers that start routers with fastdp, inspect their links and measure stalls of a flow."""

import socket
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any

from fastdp.codec import encode_packet
from lab.net import inside, load_factor, run
from lab.router import socket_in, wait_until, weave
from tests.clusters import Cluster, chain_links, mesh_links

PORT = 6784
BACK = 15.0
FORGED_MAC = "02:de:ad:be:ef:01"
_ECHO_SERVER = """
import socket
s=socket.socket();s.setsockopt(1,2,1);s.bind(('0.0.0.0',5002));s.listen(1);s.settimeout(60);print('ready',flush=True)
c,_=s.accept();c.settimeout(60)
while True:
    b=c.recv(65536)
    if not b: break
    c.sendall(b)
"""
_ECHO_CLIENT = """
import select,socket,sys,time
c=socket.create_connection((sys.argv[1],5002),20);c.settimeout(30);print('ready',flush=True);worst=0.0;n=0
while not select.select([0],[],[],0.002)[0]:
    t=time.monotonic();c.sendall(b'x'*1000);left=1000
    while left: left-=len(c.recv(left))
    worst=max(worst,time.monotonic()-t);n+=1
print(n,worst,flush=True)
"""
NO_BPF = ("bpf", "sys_admin")


def paths(testbed: Cluster, number: int) -> dict[str, str]:
    """Return the data path of each established connection, by the neighbour's nickname."""
    rows = testbed.routers[number].report()["Router"]["Connections"] or []
    return {
        row["Info"].rpartition("(")[2].rstrip(")"): row["Attrs"]["name"]
        for row in rows
        if row["State"] == "established"
    }


def all_fast(testbed: Cluster) -> bool:
    return all(set(paths(testbed, number).values()) == {"fastdp"} for number in testbed.routers)


def await_link_mtus(testbed: Cluster, expected: dict[int, list[int]]) -> None:
    """Wait until the links of each host are on fastdp, with these MTUs in ascending order."""

    def list_mtus(number: int) -> list[int]:
        rows = testbed.routers[number].report()["Router"]["Connections"] or ()
        links = [row["Attrs"] for row in rows if row["State"] == "established"]
        return sorted(link["mtu"] for link in links if link["name"] == "fastdp")

    wait_until(f"the links have {expected}", lambda: {number: list_mtus(number) for number in expected} == expected, 60)


def all_direct(testbed: Cluster) -> bool:
    """Return whether all links of a full mesh route directly."""
    links = [link for number in testbed.routers for link in fastdp(testbed, number)["DirectRouting"] or ()]
    return sum(link["InUse"] for link in links) == len(testbed.routers) * (len(testbed.routers) - 1)


def none_fast(testbed: Cluster) -> bool:
    return all("fastdp" not in paths(testbed, number).values() for number in testbed.routers)


def fastdp(testbed: Cluster, number: int) -> dict[str, Any]:
    return dict(testbed.routers[number].report()["Router"]["Fastdp"])


def reason(testbed: Cluster, number: int) -> str:
    rows = testbed.routers[number].report()["Router"]["Connections"] or []
    return str(rows[0]["Attrs"].get("reason", ""))


def drop_vxlan_of_devices(host: str) -> None:
    rules = "type filter hook output priority 0; meta skuid 0 accept; udp dport 6784 drop;"
    run(*inside(host, "nft", f"table inet owner {{ chain out {{ {rules} }}; }}"))


def filter_vxlan(testbed: Cluster, number: int, *rules: str) -> None:
    """Replace the rules for packets that a host receives on the VXLAN port. Without rules, everything passes."""
    host = testbed.underlay.host(number).namespace
    run(*inside(host, "nft", "delete table inet fast"), check=False)
    if rules:
        script = "add table inet fast\nadd chain inet fast in { type filter hook input priority 0 ; }\n"
        script += "".join(f"add rule inet fast in udp dport {PORT} {rule}\n" for rule in rules)
        run(*inside(host, "nft", "-f", "-"), stdin=script)


def forge_broadcast(testbed: Cluster, source: str, target: str) -> None:
    """Send VXLAN from host 3 with any source address. Its frame has FORGED_MAC, and is from host 2 to host 1."""
    ids = {peer["NickName"]: peer["ShortID"] for peer in testbed.routers[1].report()["Router"]["Peers"]}
    frame = bytes.fromhex(f"ffffffffffff{FORGED_MAC.replace(':', '')}0800") + bytes(46)
    namespace, is_ipv6 = testbed.underlay.host(3).namespace, ":" in source
    with socket_in(namespace, socket.SOCK_DGRAM, socket.AF_INET6 if is_ipv6 else socket.AF_INET) as sock:
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_TRANSPARENT, 1)
        sock.bind((source, 0))
        sock.sendto(encode_packet(ids["host2"], ids["host1"], frame), (target, PORT))


def has_forged_mac(testbed: Cluster) -> bool:
    return any(row["Mac"] == FORGED_MAC for row in fastdp(testbed, 1)["MACs"] or ())


def containers(testbed: Cluster) -> dict[int, str]:
    return {number: testbed.container(number) for number in testbed.routers}


def started(
    testbed: Cluster, count: int, *flags: str, chain: bool = False, password: str | None = None, within: float = 10.0
) -> dict[int, str]:
    """Start routers, wait at most `within` seconds until all links use fastdp, and return their containers."""
    testbed.start_all(count, *flags, chain=chain, password=password)
    testbed.await_links(chain_links(count) if chain else mesh_links(count))
    attached = containers(testbed)
    testbed.await_routes()
    wait_until("all links use fastdp", lambda: all_fast(testbed), within)
    return attached


def measure_stall(testbed: Cluster, change: Callable[[], None]) -> float:
    """Run a TCP echo flow between containers 1 and 2 during `change`, and return its longest stall in seconds."""
    one, two = testbed.underlay.container(1), testbed.underlay.container(2)
    python = (sys.executable, "-I", "-S", "-c")
    # The scheduler divides CPU time between sessions first. In the test's session, the stall would include that wait.
    options = {"stdout": subprocess.PIPE, "text": True, "start_new_session": True}
    server = subprocess.Popen(inside(two, *python, _ECHO_SERVER), **options)
    assert server.stdout is not None and server.stdout.readline() == "ready\n"
    command = inside(one, *python, _ECHO_CLIENT, "10.32.0.2")
    client = subprocess.Popen(command, stdin=subprocess.PIPE, **options)
    try:
        assert client.stdout is not None and client.stdout.readline() == "ready\n"
        change()
        number, worst = client.communicate("end\n", timeout=60)[0].split()
        assert int(number) > 30 and client.returncode == 0
        return float(worst)
    finally:
        for process in (client, server):
            process.kill()
            process.wait()


def restart(testbed: Cluster, *, kill: bool) -> None:
    """Stop the first of two routers, and start its successor after a pause."""
    testbed.routers[1].stop(kill=kill)
    time.sleep(2 * load_factor())
    testbed.start(1, [2])
    wait_until("all links use fastdp again", lambda: testbed.neighbours(1) == {2} and all_fast(testbed), 20)


def attach_bypassing(testbed: Cluster, number: int, which: int) -> str:
    """Attach container `which` to host `number` with --bypass, and return its namespace."""
    name = testbed.underlay.container(which)
    host = testbed.underlay.host(number)
    assert weave(host, "attach", "--bypass", f"10.32.0.{which}/12", name).split() == [f"10.32.0.{which}"]
    return name


def route_via_third_host(testbed: Cluster, mtu: int | None) -> None:
    """Route the traffic between hosts 1 and 2 through host 3, whose routes have this MTU."""
    hosts = [testbed.underlay.host(number) for number in (1, 2, 3)]
    middle = hosts[2]
    for setting in ("all.forwarding=1", "all.send_redirects=0", "eth0.send_redirects=0"):
        run(*inside(middle.namespace, "sysctl", "-q", "-w", f"net.ipv4.conf.{setting}"))
    limit = () if mtu is None else ("mtu", str(mtu))
    for one, other in ((hosts[0], hosts[1]), (hosts[1], hosts[0])):
        way = ("route", "replace", f"{other.address}/32")
        run("ip", "-n", one.namespace, *way, "via", middle.address, "dev", "eth0")
        run("ip", "-n", middle.namespace, *way, "dev", "eth0", *limit)
        run("ip", "-n", middle.namespace, "route", "flush", "cache")


def terminations(testbed: Cluster) -> list[int]:
    """Return each router's count of terminated connections."""
    return [router.report()["Router"]["TerminationCount"] for router in testbed.routers.values()]
