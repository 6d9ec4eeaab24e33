"""The plugin `weave-portmap`: only pods with host ports depend on portmap."""

import json
import subprocess
from pathlib import Path

import pytest

from weave_py.router.cni.install import PORTMAP_PROGRAM

RESULT = {"cniVersion": "1.0.0", "interfaces": [{"name": 'a"}],\\'}], "ips": [{"address": "fd00::1/64"}]}
PORTS = {"runtimeConfig": {"portMappings": [{"hostPort": 80, "containerPort": 80}]}}


def call_shim(directory: Path, command: str, text: str) -> tuple[int, str]:
    variables = {"CNI_COMMAND": command, "CNI_PATH": f"{directory}/absent::{directory}"}
    done = subprocess.run(
        [PORTMAP_PROGRAM],
        env=variables,
        input=text,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    return done.returncode, done.stdout


@pytest.mark.parametrize("runtime", [None, {}, {"portMappings": None}, {"portMappings": []}])
@pytest.mark.parametrize("indent", [None, 2])
def test_pod_without_host_ports_needs_no_portmap(tmp_path: Path, runtime: object, indent: int | None) -> None:
    text = json.dumps({"args": PORTS, "prevResult": RESULT, "runtimeConfig": runtime}, indent=indent)
    code, output = call_shim(tmp_path, "ADD", text)
    assert (code, json.loads(output)) == (0, RESULT)
    assert {call_shim(tmp_path, command, text) for command in ("CHECK", "DEL", "GC", "STATUS")} == {(0, "")}


@pytest.mark.parametrize("command", ["ADD", "CHECK", "DEL"])
def test_call_with_host_ports_fails_without_portmap_and_reaches_it_unchanged(tmp_path: Path, command: str) -> None:
    text = json.dumps({"prevResult": RESULT, **PORTS})
    code, output = call_shim(tmp_path, command, text)
    assert code == 1 and "host ports need the plugin portmap" in json.loads(output)["msg"]
    (tmp_path / "portmap").write_text("#!/bin/sh\necho $CNI_COMMAND; /bin/cat; exit 7")
    (tmp_path / "portmap").chmod(0o755)
    assert call_shim(tmp_path, command, text) == (7, f"{command}\n{text}")


def test_refused_pod_can_be_deleted(tmp_path: Path) -> None:
    assert call_shim(tmp_path, "DEL", json.dumps(PORTS)) == (0, "")


@pytest.mark.parametrize("text", ["", "{", '{"a\\', '{"prevResult":', "[]", '{"a":[[['])
def test_input_without_a_result_is_refused(tmp_path: Path, text: str) -> None:
    code, output = call_shim(tmp_path, "ADD", text)
    assert (code, json.loads(output)["code"]) == (1, 7)
