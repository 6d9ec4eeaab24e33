"""`weave-kube coredns` against an API server with conflicts and refusals, and the filter `weave-kube corefile`."""

import logging
import subprocess
import sys
from collections.abc import AsyncIterator
from typing import Any

import pytest

from tests.weave_py.kubernetes.plugin.test_corefile import ADDRESS, BLOCK, CLUSTER, DOMAIN, HAND_MADE
from tests.weave_py.shared.kube_api.api_server import ApiServer
from weave_py.kubernetes.node import subcommand
from weave_py.kubernetes.node.coredns import StubDomain
from weave_py.kubernetes.plugin.corefile import CorefileError
from weave_py.shared.kube_api.errors import KubeError

K3S = CLUSTER + "import /etc/coredns/custom/*.server\n"
LOG = logging.getLogger("test.coredns")


@pytest.fixture
async def server(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ApiServer]:
    """An API server with the Service, since the stand-in assigns no cluster IP."""
    monkeypatch.setattr(subcommand, "retry_delay", lambda *arguments: 0)
    async with ApiServer() as server:
        monkeypatch.setenv("WEAVE_KUBE_API", server.url)
        put(server, "services", "weave-dns", spec={"clusterIP": ADDRESS})
        yield server


def put(server: ApiServer, plural: str, name: str, labels: dict[str, str] | None = None, **fields: Any) -> None:
    server.objects.put(
        plural, {"metadata": {"name": name, "namespace": "kube-system", "labels": labels or {}}, **fields}
    )


def read_files(server: ApiServer) -> dict[str, dict[str, str]]:
    return {found["metadata"]["name"]: found["data"] for found in server.objects.all("configmaps")}


async def run(action: str, config_map: str = "coredns") -> None:
    await subcommand.run_with_retries(getattr(StubDomain(DOMAIN, config_map, LOG), action), LOG)


async def test_add_and_remove_survive_conflicts_and_repetition(server: ApiServer) -> None:
    put(server, "configmaps", "coredns", data={"Corefile": CLUSTER, "hosts": "x"})
    for action, expected in (("add", CLUSTER + BLOCK), ("remove", CLUSTER)):
        server.fail(409, method="PUT", times=2)
        server.fail(503, method="GET")
        await run(action)
        assert read_files(server) == {"coredns": {"Corefile": expected, "hosts": "x"}}
        version = server.objects.version
        await run(action)
        assert server.objects.version == version
    assert server.objects.all("services") == []


@pytest.mark.parametrize("others", [{}, {"coredns-custom": {"corp.server": "corp.example {\n    whoami\n}\n"}}])
async def test_managed_coredns_gets_the_block_in_its_custom_config_map(server: ApiServer, others: Any) -> None:
    before = {"coredns": {"Corefile": K3S}, **others}
    for name, files in before.items():
        put(server, "configmaps", name, data=files)
    await run("add")
    assert read_files(server) == before | {"coredns-custom": others.get("coredns-custom", {}) | {"weave.server": BLOCK}}
    labels = server.objects.get("configmaps", "coredns-custom", "kube-system")["metadata"]["labels"]
    assert "weave-net" not in labels.values(), "uninstallation would delete it with the files of others"
    await run("remove")
    assert read_files(server) == before


async def test_hand_made_block_in_the_custom_config_map_is_not_duplicated(server: ApiServer) -> None:
    put(server, "configmaps", "coredns", data={"Corefile": K3S})
    put(server, "configmaps", "coredns-custom", data={"mine.server": HAND_MADE})
    await run("add")
    assert read_files(server)["coredns-custom"] == {"mine.server": BLOCK}


async def test_reconciled_config_map_gets_a_warning(server: ApiServer, caplog: pytest.LogCaptureFixture) -> None:
    put(server, "configmaps", "dns", {"addonmanager.kubernetes.io/mode": "Reconcile"}, data={"Corefile": CLUSTER})
    await run("add", "dns")
    assert "may undo changes" in caplog.text


async def test_missing_config_map_fails_add_with_the_address_but_not_remove(server: ApiServer) -> None:
    message = f"no ConfigMap kube-system/coredns .*dns.configMap.* forward {DOMAIN} to {ADDRESS}"
    with pytest.raises(CorefileError, match=message):
        await run("add")
    await run("add", "")
    await run("remove")
    assert server.objects.all("services") == []


async def test_broken_corefile_fails_add_but_not_remove(server: ApiServer) -> None:
    put(server, "configmaps", "coredns", data={"Corefile": CLUSTER + "}"})
    with pytest.raises(CorefileError, match="Corefile of the ConfigMap kube-system/coredns: line 9"):
        await run("add")
    await run("remove")
    assert read_files(server) == {"coredns": {"Corefile": CLUSTER + "}"}}


@pytest.mark.parametrize(("status", "attempts"), [(403, 1), (500, 8)])
async def test_lasting_failure_ends_the_attempts(server: ApiServer, status: int, attempts: int) -> None:
    server.fail(status, times=100)
    with pytest.raises(KubeError, match=str(status)):
        await run("add")
    assert len(server.requests) == attempts


def run_filter(text: bytes, *arguments: str) -> subprocess.CompletedProcess[bytes]:
    command = [sys.executable, "-m", "weave_py.programs.kube", "corefile", *arguments]
    return subprocess.run(command, input=text, capture_output=True, check=False)


@pytest.mark.release
def test_filter_keeps_line_breaks_and_bytes_that_are_not_utf_8() -> None:
    text = b"# caf\xe9\r\n" + CLUSTER.replace("\n", "\r\n").encode()
    added = run_filter(text, "add", ADDRESS).stdout
    assert added == text + BLOCK.replace("\n", "\r\n").encode()
    assert run_filter(added, "remove").stdout == text


@pytest.mark.release
@pytest.mark.parametrize(
    ("text", "arguments", "code", "message"),
    [
        (CLUSTER, ["add", "None"], 125, "expected the cluster IP"),
        (CLUSTER, ["add", ADDRESS, "--domain", "a {"], 125, "--domain: expected a domain"),
        ("}", ["add", ADDRESS], 1, "line 1"),
        (K3S, ["add", ADDRESS], 3, "coredns-custom"),
    ],
)
def test_filter_that_refuses_prints_no_corefile(text: str, arguments: list[str], code: int, message: str) -> None:
    result = run_filter(text.encode(), *arguments)
    assert (result.returncode, result.stdout) == (code, b"")
    assert message in result.stderr.decode().splitlines()[0]
