"""Learned FDB entries are deleted on request."""

import logging

from lab.net import run
from linux.netns import run_in_namespace
from tests.namespaces import namespace
from weave_py.router.bridge.tap import SleevePortFdb

MAC = "0a:01:02:03:04:05"


def test_fdb_entry_on_the_sleeve_port_is_deleted() -> None:
    with namespace() as host:
        run("ip", "-n", host, "link", "add", "weave", "up", "type", "bridge", "forward_delay", "0")
        for port in ("vethwe-sleeve", "other"):
            run("ip", "-n", host, "link", "add", port, "type", "veth", "peer", "name", f"{port[:4]}x")
            run("ip", "-n", host, "link", "set", f"{port[:4]}x", "up")
            run("ip", "-n", host, "link", "set", port, "master", "weave", "up")
        run("bridge", "-n", host, "fdb", "replace", MAC, "dev", "vethwe-sleeve", "master", "dynamic")

        def forget(mac: str) -> tuple[bool, bool]:
            learned = SleevePortFdb(logging.getLogger("test"))
            raw = bytes.fromhex(mac.replace(":", ""))
            return learned.delete_entry(raw), learned.delete_entry(raw)

        assert run_in_namespace(f"/run/netns/{host}", lambda: forget(MAC)) == (True, False)
        assert MAC not in run("bridge", "-n", host, "fdb")
        run("bridge", "-n", host, "fdb", "replace", MAC, "dev", "other", "master", "dynamic")
        assert run_in_namespace(f"/run/netns/{host}", lambda: forget(MAC)) == (False, False)
        assert MAC in run("bridge", "-n", host, "fdb"), "a container's own port keeps it"
