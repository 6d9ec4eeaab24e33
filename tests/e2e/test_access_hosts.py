"""Access rules on hosts as people run them: the package with systemd and Docker, podman, and NAT."""

import contextlib
import json
import os
import sys
from functools import partial

import pytest

from lab.net import Underlay, inside, run
from lab.wan.gateway import Nat
from lab.wan.testbed import create_wan
from tests.console_sessions import await_success, enter_namespace, open_shell, run_ok
from tests.cri.test_podman import Podman, configure_podman, missing
from tests.e2e.access_mesh import Attempt, End, await_answered, flood, open_mesh
from tests.e2e.test_first_mesh import await_output, shell
from tests.matrix.machine import find_missing_prerequisite, machine, renew_host
from tests.matrix.package import install_package

pytestmark = pytest.mark.timeout(1800)

RULES = "allow laptop -> container:db tcp:80\nallow laptop -> hub tcp:8080\n"
SERVE = "docker run -d --restart always --stop-signal KILL {} busybox httpd -f -h /etc"


def test_packaged_host_with_docker_enforces_through_crashes_an_upgrade_and_boots():
    if lacking := find_missing_prerequisite():
        pytest.skip(lacking)
    underlay = Underlay(f"acc{os.getpid()}")
    with contextlib.ExitStack() as stack:
        stack.callback(underlay.remove)
        hub = stack.enter_context(machine("hub", partial(renew_host, underlay, 1)))
        client = End("laptop", underlay.host(2).namespace, ())
        laptop = stack.enter_context(open_shell("laptop", enter_namespace(client.namespace)))
        hub.boot()
        install_package(hub)
        hub.start_docker()
        shell(hub, "weave init; systemctl restart docker")
        run_ok(laptop, hub.weave("invite", "laptop", "--via", underlay.host(1).address).strip())
        for options in "--name db --network weave", "--name web --network weave", "-p 8080:80 -p 8081:80":
            shell(hub, SERVE.format(options))
        hub.write("/root/rules", RULES)
        assert "In force on 2 of 2 hosts" in shell(hub, "weave access apply /root/rules")

        def resolve(name):
            await_success(laptop, f"weave dns-lookup {name} | grep .")
            return run_ok(laptop, f"weave dns-lookup {name}").strip()

        chain = "chain input { type filter hook input priority 0; tcp sport { 23, 8081 } counter; }"
        run(*inside(client.namespace, "nft", f"table inet answers {{ {chain}; }}"))
        # The containers get one of the first addresses after each boot.
        prefix, own = resolve("db").rpartition(".")[0], resolve("hub")
        for address, port in (own, 8081), *((f"{prefix}.{number}", 23) for number in range(1, 5)):
            stack.enter_context(flood(client, address, port, pause=0.02))
        kills = "systemctl kill -s KILL weave", "kill -KILL $(ps -C weave-npc -o pid=)"
        for event in "true", *kills, "docker restart db", "upgrade", "boot", "boot":
            if event == "boot":
                hub.reboot()
            elif event == "upgrade":
                install_package(hub)
            else:
                shell(hub, event)
            await_output(hub, "weave access | grep -c current", "2")
            await_success(laptop, "timeout 2 bash -c 'exec 3<>/dev/tcp/$(weave dns-lookup db)/80'")
            allowed = {Attempt(client, resolve("db"), "tcp:80"), Attempt(client, own, "tcp:8080")}
            await_answered([*allowed, Attempt(client, resolve("web"), "tcp:80")], allowed)
            assert "packets 0 " in run(*inside(client.namespace, "nft", "list table inet answers")), event
        # A container that starts reaches other networks at once.
        assert "1 packets received" in shell(
            hub, f"docker run --network weave busybox ping -c 1 {underlay.host(2).address}"
        )
        assert "laptop container:web@hub tcp:80" in " ".join(hub.weave("access", "drops").split())
        assert "access" not in hub.weave("doctor", check=False)
        shell(hub, "docker rm -f $(docker ps -aq); weave reset")
        assert "weave" not in shell(hub, "nft list tables")


@pytest.mark.skipif(bool(missing()), reason=missing() or "-")
def test_podman_containers_are_judged_by_their_names(tmp_path, monkeypatch):
    with open_mesh(2) as mesh, configure_podman(podman := Podman(mesh.testbed, tmp_path)):
        monkeypatch.setenv("CONTAINERS_STORAGE_CONF", f"{tmp_path}/storage.conf")
        mesh.testbed.routers[1].stop()
        mesh.start(1, "--socket", str(mesh.testbed.directory / "h1/weaver.sock"))
        mesh.apply("allow host2 -> container:db tcp:5432")
        if not podman.knows_cni:
            podman("network", "create", "-d", "weave", "weave")
        attempts = []
        for name in "db", "web":
            podman("run", "-d", "--name", name, "--network", "weave", "localhost/pause:1")
            if podman.knows_cni:
                podman.run(sys.executable, "-m", "weave_py.cli", "dns-add", name, "-h", name)
            attempts += (Attempt(mesh.ends["host2"], podman.address(name), port) for port in ("tcp:5432", "tcp:22"))
        await_answered(attempts, {attempts[0]})
        assert mesh.list_explained(attempts, 2) == {attempts[0]}


def test_rules_hold_on_a_punched_link_and_through_a_handover():
    with create_wan() as wan, contextlib.ExitStack() as stack:
        hosts = [wan.add_host("hub"), *(wan.add_host(name, Nat.PORT_PRESERVING) for name in ("laptop", "office"))]
        hub, laptop, office = (
            stack.enter_context(open_shell(one.name, enter_namespace(one.namespace))) for one in hosts
        )
        run_ok(hub, "weave init")
        run_ok(hub, "weave access apply /dev/null")
        for name, joining in ("laptop", laptop), ("office", office):
            run_ok(joining, run_ok(hub, f"weave invite {name} --via {hosts[0].public}").strip())
        run_ok(hub, "echo 'allow laptop -> office tcp:80' | weave access apply -")
        await_success(laptop, "weave status connections | grep office | grep -i punched")
        client, address = End("laptop", hosts[1].namespace, ()), run_ok(office, "weave expose").strip()
        allowed, denied = (Attempt(client, address, port) for port in ("tcp:80", "tcp:22"))
        for _ in range(3):
            await_answered([allowed, denied], {allowed})
            run_ok(office, "weave launch --replace")
        await_success(office, "test $(ps -C weave-npc -o stat= | grep -vc Z) = 1")
        await_success(hub, "test $(weave access | grep -c current) = 3")
        await_answered([allowed, denied], {allowed})
        assert json.loads(run_ok(laptop, "weave access explain laptop office:80 --json"))[0]["Line"] == 1
        run_ok(hub, "weave rename office desk | grep 'access rules'")
