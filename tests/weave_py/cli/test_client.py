"""Paths of requests, and what a 404 tells the user."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.weave_py.cli.fake_router import FakeRouter, served
from weave_py.cli import lifecycle, main, watch
from weave_py.shared.console.client import CliError, NotServedError, build_path, call_router, find_api_address


@pytest.fixture
def router(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeRouter]:
    router = FakeRouter()
    with served(router, tmp_path / "api.sock") as address:
        monkeypatch.setenv("WEAVE_HTTP_ADDR", address)
        yield router


def test_slash_in_an_argument_stays_in_its_segment() -> None:
    assert build_path("ping", "default/web") == "/ping/default%2Fweb"


@pytest.mark.usefixtures("router")
@pytest.mark.parametrize(
    ("line", "request_line"),
    [("ping a/b/c", "POST /ping/a%2Fb%2Fc"), ("events", "GET /events"), ("password", "GET /password")],
)
def test_unknown_route_is_named(line: str, request_line: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main.run(line.split()) == 4
    output, errors = capsys.readouterr()
    assert output == ""
    assert errors.startswith(f"the router does not serve {request_line}: ")


def test_reason_of_the_router_is_kept(router: FakeRouter) -> None:
    router.kept_for_dns.add("10.32.0.1")
    with pytest.raises(NotServedError, match=r"^it is not exposed$"):
        call_router("DELETE", "/expose/10.32.0.1/12")


@pytest.mark.parametrize("port", ["65536", "9" * 20])
def test_port_out_of_range_is_refused(port: str) -> None:
    with pytest.raises(CliError, match="neither host:port"):
        call_router("GET", "/status", address=f"127.0.0.1:{port}")


def test_relative_run_directory_begins_at_the_users_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path.parent)
    monkeypatch.setenv("WEAVE_RUN_DIR", tmp_path.name)
    monkeypatch.delenv("WEAVE_HTTP_ADDR", raising=False)
    with served(FakeRouter(), tmp_path / lifecycle.SOCKET_NAME) as address:
        assert find_api_address() == f"{lifecycle.get_run_directory()}/{lifecycle.SOCKET_NAME}" == address


@pytest.mark.usefixtures("router")
@pytest.mark.parametrize("words", ["status", "status mesh a b"])
def test_watched_json_status_prints_only_documents(
    words: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    request = Mock(side_effect=["{}", CliError("no router"), "[]", KeyboardInterrupt])
    monkeypatch.setattr(watch, "call_router", request)
    monkeypatch.setattr(watch, "time", Mock())
    assert main.run([*words.split(), "--watch", "--json"]) == 0
    assert capsys.readouterr() == ("{}\n[]\n", "no router\n")
    request.assert_called_with("GET", build_path(*words.split()), accept="application/json")


@pytest.mark.parametrize(
    ("redirection", "code", "errors"),
    [(">&-", 0, ""), (">/dev/full", 1, "unable to write the output: No space left on device\n")],
)
def test_unwritable_output_causes_no_traceback(redirection: str, code: int, errors: str) -> None:
    command = ["sh", "-c", f'"$0" -m weave_py.cli help {redirection}', sys.executable]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (code, errors)
