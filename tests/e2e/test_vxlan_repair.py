"""Another program changes a point-to-point VXLAN device in a way that heartbeats may not reveal."""

from lab.net import inside, run
from lab.router import wait_until
from lab.traffic import send_tcp_stream
from tests.clusters import cluster
from tests.e2e.fast_links import NO_BPF, all_fast, containers
from tests.weave_py.router.bridge.views import links

CHANGES = ("bridge fdb del 00:00:00:00:00:00 dev {} self", "ip link set {} mtu 600", "ip link set {} down")


def list_active_devices(host):
    return [name for name, link in links(host).items() if name.startswith("vxlan-p") and "UP" in link["flags"]]


def describe_device(host, name):
    fdb = run(*inside(host, "bridge", "fdb", "show", "dev", name)).splitlines()
    link = links(host)[name]
    return link["mtu"], link["flags"], [entry for entry in fdb if " dst " in entry]


def count_unread_bytes(host, name):
    """In the packet sockets of a device."""
    rows = [line.split() for line in run(*inside(host, "cat", "/proc/net/packet")).splitlines()]
    index = str(links(host)[name]["ifindex"])
    return sum(int(row[6]) for row in rows if row[4] == index)


def test_changed_device_is_restored():
    with cluster(fastdp=True) as testbed:
        for number in (1, 2):
            testbed.start(number, range(1, number), "--direct-routing", "off", "--flow-cache", "off", without=NO_BPF)
        attached, host = containers(testbed), testbed.underlay.host(1).namespace
        wait_until("the link has a device", lambda: all_fast(testbed) and list_active_devices(host), 30)
        (name,) = list_active_devices(host)
        before = describe_device(host, name)
        # The first change may be found by a check that was due anyway.
        for change in (*CHANGES, CHANGES[0]):
            run(*inside(host, *change.format(name).split()))
            wait_until(f"'{change}' is undone", lambda: describe_device(host, name) == before, 5)
            wait_until("the link uses fastdp", lambda: all_fast(testbed), 30)
        send_tcp_stream(attached[1], attached[2], "10.32.0.2", 100_000)
        repairs = [repair["What"] for repair in testbed.routers[1].report()["Bridge"]["Repairs"]]
        assert {f"{name} had no default FDB entry", f"{name} had MTU 600"} <= set(repairs)
        wait_until("heartbeats are read again", lambda: not count_unread_bytes(host, name), 10)
