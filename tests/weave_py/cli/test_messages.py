"""What commands print on a host: why a join fails, the table of hosts, and no words of Kubernetes."""

import contextlib
import os
import re
import shlex
import subprocess
import sys

import pytest

from lab.net import Underlay, inside, run
from lab.router import wait_until
from tests.weave_py.cli.fake_router import FakeRouter, served
from tests.weave_py.cli.launch_site import Site
from weave_py.cli import launch, main
from weave_py.router.links.problems.failures import explain_targets
from weave_py.shared.console.hosts_table import print_hosts

SOON = 60.0
# `weave`, with enough time for a handshake on a busy machine.
PATIENT_WEAVE = f"""
from weave_py.shared.console import timing
timing.TIMING = timing.Timing(join_timeout={SOON})
from weave_py.cli.main import main
main()
"""
KUBERNETES_WORDS = re.compile(r"(?i)\b(pods?|kube\w*|helm|cluster)\b")


@pytest.fixture
def underlay():
    made = Underlay(f"msg{os.getpid()}")
    yield made
    made.remove()


@pytest.fixture
def pair(underlay, tmp_path):
    """A running hub at 10.99.0.1 with the password `right`, and a host without a router."""
    with contextlib.ExitStack() as stack:
        hub, laptop = sites = [
            Site(underlay.host(number).namespace, tmp_path / str(number), ("-c", PATIENT_WEAVE)) for number in (1, 2)
        ]
        for site in sites:
            stack.callback(site.weave, "stop")
        assert hub.launch("--nickname=hub", WEAVE_PASSWORD="right")[0] == 0
        yield hub, laptop


def build_command(site, *arguments):
    variables = (f"WEAVE_RUN_DIR={site.directory}/run", "NO_COLOR=1", "COLUMNS=200")
    return inside(site.host, "env", *variables, sys.executable, "-m", "weave_py.cli", *arguments)


def run_on_terminal(site, *arguments):
    return run("script", "--quiet", "--command", shlex.join(build_command(site, *arguments)), os.devnull)


@pytest.mark.release
@pytest.mark.parametrize(
    ("peer", "flag", "cause"),
    [
        ("10.99.0.1", "--password=wrong", "the passwords differ"),
        ("10.99.0.1", "--password-optional", "give this router the password that the peer has"),
        ("10.99.0.1:9", "--password=right", "connection refused"),
    ],
)
def test_failed_join_is_what_launch_expose_and_attach_report(underlay, pair, peer, flag, cause):
    _, laptop = pair
    code, _, warning = laptop.launch("--name=::2", flag, peer)
    assert code == 0 and warning.startswith(f"WARNING: no connection to {peer}") and cause in warning
    for arguments in (["expose"], ["attach", underlay.container(1)]):
        with subprocess.Popen(build_command(laptop, *arguments), stderr=subprocess.PIPE, text=True) as waiting:
            reason = waiting.stderr.readline()
            waiting.kill()
        assert cause in reason and "--ipalloc-init" not in reason


def test_router_that_restarts_while_it_joins_is_no_failed_launch(tmp_path, capsys):
    launch._print_failed_join(str(tmp_path / "closed.sock"))
    assert capsys.readouterr().err == ""


def test_peer_that_has_answered_is_explained_first():
    rows = [
        ("a:6783", "connecting", ""),
        ("b:6783", "failed", "cannot connect to ourself, retry: never"),
        ("c:6783", "established", "fastdp"),
        ("d:6783", "failed", "Unable to decrypt TCP msg, retry: soon"),
    ]
    assert explain_targets(rows) == [
        "no connection to d:6783: Unable to decrypt TCP msg; the passwords differ: give both the same password",
        "no answer from a:6783 yet; check the address, and that its TCP port is open",
    ]


@pytest.mark.release
def test_terminal_shows_the_hosts_and_no_word_of_kubernetes(pair):
    hub, laptop = pair
    assert laptop.launch("--name=::2", "--nickname=laptop", "10.99.0.1", WEAVE_PASSWORD="right")[::2] == (0, "")
    one, two = (site.weave("expose")[1].strip() for site in (hub, laptop))
    table = f"HOST ADDRESS PATH PEER NAME hub {one} direct 00:00:00:00:00:01 laptop {two} this host 00:00:00:00:00:02"
    wait_until("the table", lambda: run_on_terminal(laptop, "status", "peers").split() == table.split(), SOON)
    assert " ".join(run_on_terminal(laptop, "status").split()).startswith(table)
    assert "HOST" not in laptop.weave("status")[1] + laptop.weave("status", "peers")[1]
    for command, on_terminal, in_pipe in (
        ("status mesh", r"2 hosts, .*\sHOST .* CONTAINERS ", r"2 nodes, .*\sNODE .* PODS "),
        ("ping hub", "hub is the peer ", "hub is hub\n"),
        ("doctor", "(?!.*^checked: )", ".*^checked: "),
    ):
        assert re.match(f"(?ms){on_terminal}", run_on_terminal(laptop, *command.split()))
        assert re.match(f"(?ms){in_pipe}", laptop.weave(*command.split())[1])
    for command in ("status mesh", "ping hub", "ping nobody", "doctor --verbose", "help", "stop", "stop", "doctor"):
        output = run_on_terminal(laptop, *command.split())
        assert output and not KUBERNETES_WORDS.search(output), command


def test_table_of_hosts_names_relays_and_absent_hosts(capsys):
    states = {"a": "connected", "b": "router away", "c": "gone"}
    hosts = [{"Name": name, "NickName": name, "Addresses": [], "PeerState": state} for name, state in states.items()]
    paths = [{"Peer": name, "Kind": "relayed", "Via": "hub"} for name in "ab"]
    print_hosts(hosts, {"Router": {"Name": "self", "Paths": paths}})
    rows = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()[1:]]
    assert rows == ["a - relayed via hub a", "b - router away b", "c - gone c"]


def test_help_of_launch_begins_with_the_usual_flags(capsys):
    main.run(["launch", "--help"])
    names = re.findall(r"(?m)^  (--[\w-]+)", capsys.readouterr().out)
    assert names[:6] == ["--password-file", "--ipalloc-range", "--ipalloc-init", "--nickname", "--mtu", "--resume"]
    assert len(names) == len(set(names))


def test_dns_args_accepts_the_arguments_of_docker_run(tmp_path, monkeypatch, capsys):
    with served(FakeRouter(), tmp_path / "socket") as address:
        monkeypatch.setenv("WEAVE_HTTP_ADDR", address)
        assert main.run(["dns-args", "--name=db", "-h", "db.weave.local", "-ti", "debian"]) == 0
    assert capsys.readouterr().out == "--dns=127.0.0.1 --dns-search=weave.local."


@pytest.mark.release
def test_second_reset_succeeds_but_that_of_a_stopped_router_does_not(site):
    reset = ("reset", f"--db-prefix={site.directory}/weave")
    assert site.launch()[0] == site.weave("stop")[0] == 0
    code, _, errors = site.weave(*reset)
    assert code == 1 and errors.startswith("ERROR: weave is not running; unable to remove from cluster.\n")
    assert site.weave(*reset, "--force")[0] == 0
    code, _, errors = site.weave(*reset)
    assert code == 0 and errors.startswith("nothing to reset: ")
