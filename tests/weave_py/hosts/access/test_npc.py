"""What access rules need of the kernel, without a router, so that it runs in the guests of other kernels too."""

import json
import socket
import subprocess
import sys

import pytest

from lab.net import inside, run, run_ip
from linux.netlink.conntrack import Conntrack, FiveTuple
from tests.namespaces import namespace, within

pytestmark = pytest.mark.release

RULES = "allow * -> *,192.168.7.0/24,exit tcp:22 udp:1-9\nallow container:db@one -> one *"
# In the package's Python, `to_thread` does not yield if its thread has already finished.
WITHOUT_WAITING = """
import asyncio, runpy, sys
lines = iter([*sys.stdin.buffer, b""])
async def read_line(reader): return next(lines)
async def call(function, *arguments, **keywords): return function(*arguments, **keywords)
asyncio.StreamReader.readline, asyncio.to_thread = read_line, call
runpy.run_module("weave_py.hosts.access.npc", run_name="__main__")
"""


@pytest.fixture
def netns():
    with namespace() as name:
        yield name


def test_kernel_takes_the_rules_of_each_mode_and_a_new_container(netns):
    run_ip(netns, "link add weave up type bridge", "address add 10.32.0.1/12 dev weave")
    run_ip(netns, "link add vethwepl1 up master weave type veth peer ethwe")
    port = within(netns, lambda: socket.if_nametoindex("vethwepl1"))
    requests = [
        {"addresses": {"0a200001": [1, "", [], 0]}, "rules": [1, mode, RULES], "hosts": {1: ["one"]}, "routed": []}
        for mode in ("audit", "enforce")
    ]
    requests.append({"addresses": {"0a200002": [1, "aa", ["db"], port]}})
    command = inside(netns, sys.executable, "-m", "weave_py.hosts.access.npc", "weave", "1")
    lines = "".join(f"{json.dumps(request)}\n" for request in requests)
    result = subprocess.run(command, input=lines, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (0, "")
    assert list(map(json.loads, result.stdout.splitlines())) == [{"committed": True, "fault": ""}] * 3
    assert "vethwepl1" in run(*inside(netns, "nft", "list set bridge weave_npc known-ports"))
    # Operators save and restore the whole ruleset.
    saved = run(*inside(netns, "nft", "list ruleset"))
    subprocess.run(inside(netns, "nft", "--check", "-f", "-"), input=f"flush ruleset\n{saved}", text=True, check=True)


def test_first_request_is_committed_if_neither_the_input_nor_a_thread_makes_it_wait(netns):
    run_ip(netns, "link add weave up type bridge", "address add 10.32.0.1/12 dev weave")
    request = {"addresses": {}, "rules": [1, "enforce", RULES], "hosts": {1: ["one"]}, "routed": []}
    command = inside(netns, sys.executable, "-c", WITHOUT_WAITING, "weave", "1")
    result = subprocess.run(command, input=f"{json.dumps(request)}\n", capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (0, "")
    assert json.loads(result.stdout)["committed"]


@pytest.mark.parametrize("size", [4, 16])
def test_added_connection_has_its_client_and_keeps_an_existing_entry(netns, size):
    flow = FiveTuple(b"\x0a" * size, b"\x0b" * size, 40000, 5432, socket.IPPROTO_TCP)
    with within(netns, Conntrack) as conntrack:
        conntrack.add_established(flow)
        (entry,) = conntrack.list_entries()
        conntrack.add_established(entry.reply)
        assert list(conntrack.list_entries()) == [entry]
    assert entry.original == flow and not entry.is_picked_up
