"""Links are listed correctly while others are created and removed."""

import threading

from pyroute2 import IPRoute

from linux.netlink.links import list_bridge_ports
from tests.namespaces import namespace, run, within


def test_port_dump_is_complete_while_other_links_change() -> None:
    """A concurrent change interrupts a dump; the ports that remain must be in every result."""
    staying = {f"port{number}" for number in range(40)}
    over = threading.Event()

    def disturb() -> None:
        with IPRoute() as ip:
            while not over.is_set():
                ip.link("add", ifname="passing", kind="veth", peer={"ifname": "other"})
                ip.link("del", index=ip.link_lookup(ifname="passing")[0])

    def work() -> None:
        other = threading.Thread(target=disturb)
        other.start()
        try:
            for _ in range(20):
                assert {port.name for port in list_bridge_ports("bridge")} == staying
        finally:
            over.set()
            other.join()

    with namespace() as place:
        run("ip", "-n", place, "link", "add", "bridge", "type", "bridge")
        for name in staying:
            run("ip", "-n", place, "link", "add", name, "master", "bridge", "type", "veth")
        within(place, work)
