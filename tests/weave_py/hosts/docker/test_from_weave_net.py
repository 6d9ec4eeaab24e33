"""A Docker host migrates from Weave Net 2.8 with its plugin: containers, networks and addresses stay."""

import os

import pytest

from lab.router import wait_until
from tests.weave_py.hosts.docker.docker_host import docker_hosts
from tests.weave_py.hosts.docker.scenarios import MESH, list_leftovers, pings, resolve_name

REAL = os.environ.get("WEAVE_NET_ROUTER", "")
STATE = "weavedb:/weavedb/weavedata.db"
pytestmark = [
    pytest.mark.release,
    pytest.mark.skipif(not REAL, reason="no Weave Net 2.8 router: WEAVE_NET_ROUTER=/path/to/weaver"),
    pytest.mark.timeout(500),
    pytest.mark.usefixtures("real_engine"),
]


def take_over(host, theirs):
    """The steps of docs/migrate.md."""
    host.run("sh", "-c", "kill -TERM $(pidof -s weaver)")
    theirs.wait(30)
    host.docker("cp", STATE, str(host.directory))
    host.launch("--ipalloc-init=consensus=1")
    assert host.weave("report", "-f", "{{.State.Imported}}")


def test_containers_survive_migration_and_rollback():
    with docker_hosts(1, "wm") as (host,):
        # It waits for the engine, which waits for it only where containers are to be restarted.
        host.start_engine()
        # Its state is in the volume of a container that never runs.
        host.docker("create", "--name", "weavedb", "-v", "/weavedb", "busybox")
        their_state = host.docker("inspect", "-f", "{{(index .Mounts 0).Source}}/weave", "weavedb")
        theirs = host.start_weave_net(REAL, their_state)
        wait_until("its network", lambda: "weavemesh" in host.docker("network", "ls"), 60)
        host.docker("network", "create", *MESH, "--subnet", "10.40.0.0/24", "own")
        web, db = host.container("web"), host.container("db")
        alone = host.container("alone", network="own")
        assert pings(host, "web", db)

        take_over(host, theirs)
        assert (host.address("web"), host.address("db")) == (web, db)
        assert pings(host, "web", db)
        wait_until("names", lambda: (resolve_name(host, "web"), resolve_name(host, "alone")) == (web, alone), 60)
        new = host.container("new")
        assert new not in (web, db, "") and pings(host, "new", web)
        # The engine keeps what it knows of the driver until it restarts itself: requests come without a MAC address.
        host.docker("restart", "-t", "0", "db", "alone")
        assert host.address("alone", "own").startswith("10.40.0.")
        wait_until("the way after a restart", lambda: pings(host, "web", host.address("db")), 30)

        host.weave("stop", "--hand-back")
        host.docker("cp", f"{host.state}data.db", STATE)
        theirs = host.start_weave_net(REAL, their_state)
        wait_until("its plugin", lambda: "Service: plugin" in host.weave("status", check=False), 60)
        assert host.container("back") not in (web, new, host.address("db"), "")
        assert pings(host, "back", new) and pings(host, "back", web)

        take_over(host, theirs)
        host.docker("rm", "-f", "web", "db", "new", "alone", "back")
        host.docker("network", "rm", "own")
        wait_until("nothing left", lambda: list_leftovers(host) == [], 90)
