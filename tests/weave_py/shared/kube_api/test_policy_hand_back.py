"""In a rollback, weave-npc's rules stay exactly until Weave Net's isolate the same pods."""

import asyncio
import contextlib
import logging
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from lab.net import inside, run
from lab.router import wait_until
from linux.nft.own_tables import POLICY
from tests.namespaces import namespace, within
from tests.weave_py.policy.cluster_policies import cluster_policy, ingress
from tests.weave_py.router.bridge.iptables import iptables, works
from tests.weave_py.shared.kube_api.api_server import ApiServer, serving
from tests.weave_py.shared.kube_api.resources import CLUSTER_POLICIES
from weave_py.kubernetes.node.policy_hand_back import hand_back_policy
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig

pytestmark = pytest.mark.release

ADDRESS = "10.32.0.5"
ISOLATION = {
    "metadata": {"namespace": "shop", "name": "closed"},
    "spec": {"podSelector": {}, "policyTypes": ["Ingress", "Egress"]},
}
_MANIFEST = Path(__file__).parents[4] / "deploy/hand-back/policy.yaml"
_EXEMPT = {"ingress": "weave-Rzff}h:=]JaaJl/G;(XJpGjZ[", "egress": "weave-41s)5vQ^o/xWGz6a20N:~?#|E"}


def define_pod(*addresses: str) -> dict[str, Any]:
    status = {"phase": "Running", "podIP": addresses[0], "podIPs": [{"ip": address} for address in addresses]}
    return {"metadata": {"namespace": "shop", "name": "db"}, "spec": {"nodeName": "n1"}, "status": status}


@contextlib.contextmanager
def serve_node(host: str, **settings: Any) -> Iterator[ApiServer]:
    """An API server on the host, with an isolated pod of that node."""
    with contextlib.ExitStack() as stack:
        server = within(host, lambda: stack.enter_context(serving(**settings)))
        server.objects.put("namespaces", {"metadata": {"name": "shop"}})
        server.objects.put("pods", define_pod(ADDRESS))
        server.objects.put("networkpolicies", ISOLATION)
        yield server


@contextlib.contextmanager
def rolled_back_node() -> Iterator[tuple[str, ApiServer]]:
    with namespace() as host:
        run("ip", "-n", host, "link", "set", "lo", "up")
        run(*inside(host, "nft", "add", "table", "inet", POLICY.name))
        with serve_node(host) as server:
            yield host, server


def start_router(host: str, program: str = "iptables-nft") -> None:
    for chain in ("WEAVE-NPC-EGRESS", "WEAVE-NPC"):
        iptables(host, program, "-N", chain)
        iptables(host, program, "-A", "FORWARD", "-j", chain)
    iptables(host, program, "-N", "WEAVE-CANARY")


def list_controller_steps(host: str, program: str = "iptables-nft") -> list[Callable[[], object]]:
    """What Weave Net's controller does if it reads the namespace, then the pod, and then the policy."""

    def ipset(*words: str) -> None:
        run(*inside(host, "ipset", *words))

    def add_namespace() -> None:
        ipset("create", "weave-all", "hash:ip")
        for (direction, name), chain in zip(_EXEMPT.items(), ("DEFAULT", "EGRESS-DEFAULT"), strict=True):
            ipset("create", name, "hash:ip")
            iptables(host, program, "-N", f"WEAVE-NPC-{chain}")
            comment = "-m", "comment", "--comment", f"DefaultAllow {direction} isolation for namespace: shop"
            iptables(host, program, "-A", f"WEAVE-NPC-{chain}", "-m", "set", "--match-set", name, "dst", *comment)

    return [
        add_namespace,
        lambda: [ipset("add", name, ADDRESS) for name in ("weave-all", *_EXEMPT.values())],
        lambda: ipset("del", _EXEMPT["ingress"], ADDRESS),
        lambda: iptables(host, program, "-A", "WEAVE-NPC-EGRESS", "-j", "DROP"),
        lambda: ipset("del", _EXEMPT["egress"], ADDRESS),
    ]


def hand_back_after(host: str, server: ApiServer, steps: list[Callable[[], object]]) -> None:
    """Take a step at every third poll. The rules must stay until the last one, and go after it."""
    pending = [action for step in steps for action in (None, None, step)] + [None]

    async def take_step(seconds: float) -> None:
        assert pending, "the rules have stayed"
        if step := pending.pop(0):
            step()

    async def hand_back() -> None:
        async with KubeClient(ApiConfig(server.url)) as client:
            await hand_back_policy(client, "n1", logging.getLogger(__name__), take_step)

    within(host, lambda: asyncio.run(hand_back()))
    assert not pending and not within(host, POLICY.exists)


@pytest.mark.parametrize("program", ["iptables-nft", "iptables-legacy"])
@pytest.mark.parametrize("order", ["01234", "01243", "01342", "03"], ids=lambda order: f"steps {order}")
def test_rules_stay_until_weave_net_isolates_the_pod_in_both_directions(program: str, order: str) -> None:
    with rolled_back_node() as (host, server):
        works(host, program)
        controller = list_controller_steps(host, program)
        steps = [lambda: start_router(host, program), *(controller[int(number)] for number in order)]
        if "1" not in order:
            # The policy came first, so the pod is never exempt.
            steps.append(lambda: run(*inside(host, "ipset", "add", "weave-all", ADDRESS)))
        hand_back_after(host, server, steps)


def test_rules_stay_while_weave_net_has_no_controller_and_a_policy_exists() -> None:
    with rolled_back_node() as (host, server):
        iptables(host, "iptables-nft", "-N", "WEAVE-CANARY")
        hand_back_after(host, server, [lambda: server.objects.remove("networkpolicies", "closed", "shop")])


def test_rules_stay_for_what_weave_net_cannot_enforce(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, __name__)
    with rolled_back_node() as (host, server):
        start_router(host)
        for step in list_controller_steps(host):
            step()
        server.objects.install(CLUSTER_POLICIES)
        server.objects.put(CLUSTER_POLICIES.plural, cluster_policy("guard", ingress("Deny", {"namespaces": {}})))
        server.objects.put("pods", define_pod(ADDRESS, "fd00::5"))
        steps: list[Callable[[], object]] = [
            lambda: server.objects.remove(CLUSTER_POLICIES.plural, "guard"),
            lambda: server.objects.remove("pods", "db", "shop"),
            lambda: server.objects.put("pods", define_pod(ADDRESS)),
        ]
        hand_back_after(host, server, steps)
    for line in ("replace or delete guard", "recreate the pods shop/db", "no pod on a node 'n1'"):
        assert line in caplog.text


def test_container_needs_the_api_server_and_removes_rules_that_appear_after_its_start(tmp_path: Path) -> None:
    *_, daemon_set = yaml.safe_load_all(_MANIFEST.read_text())
    (container,) = daemon_set["spec"]["template"]["spec"]["containers"]
    log = tmp_path / "log"
    with rolled_back_node() as (host, server), log.open("w") as output:
        within(host, POLICY.remove)
        start_router(host)
        for step in list_controller_steps(host):
            step()
        variables = f"PATH={Path(sys.executable).parent}:{os.environ['PATH']}", f"WEAVE_KUBE_API={server.url}"
        command = inside(host, "env", "HOSTNAME=n1", *variables, *container["command"])
        probe = inside(host, *container["readinessProbe"]["exec"]["command"])
        outage = "OUTPUT", "-p", "tcp", "-j", "REJECT", "--reject-with", "tcp-reset"
        with subprocess.Popen(command, stdout=output, stderr=output) as process:
            try:
                wait_until("it has started", lambda: "has no rules" in log.read_text(), 60)
                iptables(host, "iptables-nft", "-A", *outage)
                run(*inside(host, "nft", "add", "table", "inet", POLICY.name))
                wait_until("it reports the outage", lambda: log.read_text().count("Waiting") > 1, 60)
                assert subprocess.call(probe) == 1
                iptables(host, "iptables-nft", "-D", *outage)
                wait_until("the rules are removed", lambda: subprocess.call(probe) == 0, 60)
                assert process.poll() is None
            finally:
                process.terminate()
