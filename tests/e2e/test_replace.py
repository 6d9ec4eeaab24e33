"""`weave launch --replace` replaces the running router almost without interruption."""

import json
import os
import re
import sys
import time

import pytest

from lab.net import inside, run
from lab.router import RANGE, wait_until
from lab.silence import Silences
from lab.traffic import ping
from tests.clusters import cluster, mesh_links
from tests.e2e.test_fastdp import started
from tests.frames import each_once


def test_a_router_is_replaced_while_containers_talk() -> None:
    """It is loaded before the other ends, and goes on with its peers, addresses and name."""
    with cluster(ipam=RANGE, launched=True) as made:
        made.start_all(2)
        made.await_links(mesh_links(2))
        one, two = made.attach(1), made.attach(2)
        router = made.routers[1]
        held, before = router.owned(), router.launched
        with Silences({one.namespace: one.address, two.namespace: two.address}, {}) as silences:
            router.launched = int(router.weave("launch", "--replace", *router.flags()))
            assert router.launched != before
            made.await_links(mesh_links(2))
            time.sleep(3)
        assert router.owned() == held
        log = router.log
        assert "Restart/resume detected - using persisted peer list: [10.99.0.2]" in log
        assert log.index("Waiting for the router that holds") < log.index("=== received SIGINT/SIGTERM ===")
        assert 0 < max(silences.longest(0, time.monotonic()).values()) < 10
        wait_until("its command ends it", lambda: router.stop() == 0, 20)


def test_without_a_router_it_starts_one() -> None:
    with cluster(ipam=RANGE, launched=True) as made:
        router = made.start(1, [], "--replace")
        assert router.answers()


def test_containers_follow_a_smaller_mtu() -> None:
    with cluster(ipam=RANGE, launched=True) as made:
        router = made.start(1, [])
        one = made.attach(1)
        router.launched = int(router.weave("launch", "--replace", *router.flags(), "--mtu", "1300"))
        wait_until("its MTU is lower", lambda: " mtu 1300 " in run("ip", "-n", one.namespace, "link"), 20)


def test_it_is_loaded_before_the_other_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    """What it read afterwards, containers of other hosts would wait for."""
    with cluster(ipam=RANGE, dns=True, launched=True) as made:
        router = made.start(1, [])
        monkeypatch.setitem(os.environ, "PYTHONPROFILEIMPORTTIME", "1")
        router.launched = int(router.weave("launch", "--replace", *router.flags()))
        loaded, _, later = router.log.partition("Waiting for the router that holds")
        assert "weave_py.daemon.daemon" in loaded
        late = re.findall(r"(?m)^import time: .*\| +(\S+)$", later.partition("Sniffing traffic")[0])
        assert late == []


_HAND_BACK = """
import json, sys
from weave_py.cli import hand_back, launch
end, at_end = launch._terminate_process, []
def ended(pid):
    at_end.append(set(sys.modules))
    end(pid)
launch._terminate_process = ended
hand_back.stop(rollback=True, db_prefix=sys.argv[1])
print(json.dumps(sorted(set(sys.modules) - at_end[0])))
"""


def test_handing_back_loads_everything_before_the_router_ends() -> None:
    """Containers of other hosts are out of reach from then on until Weave Net has started."""
    with cluster(ipam=RANGE, launched=True) as made:
        router = made.start(1, [])
        one = made.attach(1)
        own = ("env", f"WEAVE_RUN_DIR={router.directory}", sys.executable, "-c", _HAND_BACK)
        said = run(*inside(router.host.namespace, *own, str(router.directory / "weave")))
        router.launched = None
        assert f"checksums of container {one.namespace} are computed in software" in said
        assert json.loads(said.splitlines()[-1]) == []


def test_a_router_without_the_fast_data_path_takes_over_from_one_with_it() -> None:
    """The kernel goes on for the earlier one until sleeve has taken its place, and then no frame arrives twice."""
    with cluster(fastdp=True) as made:
        attached = started(made, 2)
        made.routers[1].stop()
        made.fastdp = False
        router = made.start(1, [2])
        wait_until("the kernel has stopped", lambda: "Sleeve carries the frames" in router.log, 60)
        assert "vxlan" not in run("ip", "-n", router.host.namespace, "link")
        wait_until("they reach each other", lambda: ping(attached[1], "10.32.0.2"), 30)
        each_once(attached)
