"""Hundreds of silent connections to a router that may open few files: peers and containers do not notice."""

import subprocess
import sys

import pytest

from lab.net import inside
from lab.router import Router
from lab.traffic import ping
from tests.clusters import cluster

FILES = 1024
_CALLER = """
import resource,socket,sys
hard=resource.getrlimit(resource.RLIMIT_NOFILE)[1]
resource.setrlimit(resource.RLIMIT_NOFILE,(hard,hard))
held=[]
for port,number in ((6783,400),(6782,1000)):
    for _ in range(number):
        s=socket.socket();s.settimeout(5)
        try: s.connect((sys.argv[1],port));held.append(s)
        except OSError: pass
print(len(held),flush=True);sys.stdin.read()
"""


def test_idle_connections_do_not_lock_out_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    with cluster() as testbed:
        program = Router._program
        with monkeypatch.context() as few:
            few.setattr(Router, "_program", lambda router: ["prlimit", f"--nofile={FILES}:{FILES}", *program(router)])
            testbed.start(1, [], "--metrics-addr", "0.0.0.0:6782")
        caller = subprocess.Popen(
            inside(testbed.underlay.host(2).namespace, sys.executable, "-I", "-S", "-c", _CALLER, testbed.address(1)),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        try:
            assert caller.stdout is not None
            assert int(caller.stdout.readline()) > 1000
            testbed.start(3, [1])
            took = testbed.await_links({1: {3}, 3: {1}})
            one, _ = testbed.container(1), testbed.container(3)
            testbed.await_routes()
            assert ping(one, "10.32.0.3")
            report = testbed.routers[1].report()
            assert report["Router"]["Guards"]["callers-replaced"] + report["Router"]["Guards"]["calls-refused"] >= 300
            assert report["HTTP"]["Refused"]["connections"] >= 900
            print(f"a peer came in after {took:.1f} s beside 1,400 silent connections")
        finally:
            caller.communicate("")
