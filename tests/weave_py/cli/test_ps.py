"""How `weave ps` shows pods, and how commands find their interfaces."""

import json
import sys

import pytest

from weave_py.cli import main
from weave_py.router.bridge.ports import discovery
from weave_py.router.bridge.ports.discovery import AttachedContainer
from weave_py.router.names import commands as name_commands

POD = AttachedContainer(
    "ab" * 32, "vethwepl1", "", None, "eth0", "02:00:00:00:00:01", ("10.32.0.1/12",), pod="shop/web"
)


@pytest.mark.root
def test_pod_is_named_for_people_and_keeps_its_id_for_scripts(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(discovery, "scan_bridge", lambda bridge: [POD, POD._replace(ident="other", pod="")])
    assert main.run(["ps", "shop/web"]) == 0
    assert capsys.readouterr().out == "abababababab 02:00:00:00:00:01 10.32.0.1/12\n"
    assert main.run(["ps", "--json"]) == 0
    assert [entry.get("Pod") for entry in json.loads(capsys.readouterr().out)] == ["shop/web", None]
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert main.run(["ps"]) == 0
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()[1:]] == ["shop/web", "other"]


@pytest.mark.root
@pytest.mark.parametrize("target", ["web", "shop/web", POD.ident, POD.ident[:12]])
def test_container_is_found_with_its_further_interfaces(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], target: str
) -> None:
    entries = [POD._replace(ident=f"{POD.ident}@{name}", has_pod_alias=True) for name in ("eth1", "eth2")]
    monkeypatch.setattr(discovery, "scan_bridge", lambda bridge: entries)
    monkeypatch.setattr(discovery, "identify_target", lambda target: POD.ident)
    assert main.run(["ps", target]) == 0
    assert len(capsys.readouterr().out.splitlines()) == 2


@pytest.mark.root
def test_name_takes_precedence_over_the_prefix_of_an_id(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    named, other = POD._replace(ident="1" * 64), POD._replace(ident="db" * 32)
    monkeypatch.setattr(discovery, "scan_bridge", lambda bridge: [named, other])
    monkeypatch.setattr(discovery, "identify_target", lambda target: named.ident)
    assert main.run(["ps", "db"]) == 0
    assert capsys.readouterr().out.split()[0] == named.ident[:12]


@pytest.mark.root
def test_dns_add_registers_the_address_of_a_further_interface(monkeypatch):
    entry, registered = POD._replace(ident=f"{POD.ident}@eth1", has_pod_alias=True), []
    monkeypatch.setattr(discovery, "scan_bridge", lambda bridge: [entry])
    monkeypatch.setattr(discovery, "identify_target", lambda target: POD.ident)
    monkeypatch.setattr(name_commands, "resolve_holder", lambda target: POD.ident)
    monkeypatch.setattr(name_commands, "register_name", lambda *record, check_alive: registered.append(record))
    assert main.run(["dns-add", "web", "-h", "web.weave.local"]) == 0
    assert registered == [(POD.ident, "web.weave.local", ["10.32.0.1"])]


def test_empty_target_is_no_prefix_of_an_id(monkeypatch, capsys):
    monkeypatch.setattr(discovery, "scan_bridge", lambda bridge: [POD])
    assert main.run(["ps", ""]) == 1
    assert "the target is empty" in capsys.readouterr().err
