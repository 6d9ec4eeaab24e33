"""The captured session of commands with a real router, and the host's state meanwhile."""

import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from lab.router import wait_until
from tests.namespaces import namespace, run
from tests.weave_py.router.bridge.views import addresses, ruleset
from tests.weave_py.shared.runtime import captures

pytestmark = pytest.mark.release

START = 120.0


@dataclass(slots=True)
class Site:
    """A host with a router that has a ring, and a container."""

    host: str
    container: str
    directory: Path

    def weave(self, *arguments: str) -> tuple[int, str, str]:
        """(exit code, output, errors) of a command on the host."""
        own = {"WEAVE_RUN_DIR": str(self.directory / "run"), "WEAVE_LOG_DIR": str(self.directory / "log")}
        command = ["ip", "netns", "exec", self.host, sys.executable, "-m", "weave_py.cli", *arguments]
        process = subprocess.run(
            command, capture_output=True, text=True, timeout=300, env={**os.environ, **own}, check=False
        )
        return process.returncode, process.stdout, process.stderr

    def ok(self, *arguments: str) -> str:
        code, output, errors = self.weave(*arguments)
        assert (code, errors) == (0, ""), errors
        return output


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with namespace() as host, namespace() as container:
        made = Site(host, container, tmp_path)
        yield made
        made.weave("stop")


def launch(site: Site, *flags: str) -> None:
    state = ("--db-prefix", str(site.directory / "weave"), "--name", "::1", "--nickname", "host1")
    site.ok("launch", *state, "--ipalloc-init", "consensus=1", *flags)


def test_real_router_reproduces_the_captured_session(site: Site) -> None:
    launch(site, "--password-optional", "--dns-listen-address", "127.0.0.1:53")
    assert site.ok("prime") == ""
    # In the capture, the first address of the range was already allocated.
    assert site.ok("attach", site.container) == "10.32.0.1\n"
    for arguments, output, code in captures.session("dns-args", "expose", "hide", "rmpeer", "bridge-type"):
        found, shown, errors = site.weave("--local", *arguments.split())
        assert (arguments, found, shown, errors) == (arguments, code, output, "")
        if arguments == "expose ip:192.168.200.1/24 --without-masquerade":
            both = {"10.32.0.2/12", "10.33.7.1/24", "192.168.200.1/24"}
            assert addresses(site.host, "weave") == both
            rules = "\n".join(rule for rule in ruleset(site.host).splitlines() if "192.168.200" in rule)
            assert "jump into_mesh" in rules and "masquerade" not in rules
            assert site.ok("dns-lookup", "gw") == "10.33.7.1\n"
            assert site.ok("status", "dns").split()[:3] == ["gw", "10.33.7.1", "weave:expose"]
    assert addresses(site.host, "weave") == set()
    assert "masquerade" not in ruleset(site.host)
    assert site.ok("dns-lookup", "gw") == ""


def test_container_reaches_only_the_dns_server_of_its_host(site: Site) -> None:
    launch(site)
    assert site.ok("prime") == ""
    wait_until("names are served", lambda: site.weave("dns-args")[1].startswith("--dns=10.32.0."), START)
    server = site.ok("dns-args").split()[0].removeprefix("--dns=")
    assert site.ok("hide") == "\n"
    address = site.ok("attach", site.container).strip()
    site.ok("dns-add", site.container, "-h", "web.weave.local")
    site.ok("dns-add", "192.0.2.7", "-h", "printer.weave.local")
    assert site.ok("dns-lookup", "web") == f"{address}\n"
    inside = ("ip", "netns", "exec", site.container)
    dig = run(*inside, "dig", "+short", "+time=2", f"@{server}", "printer.weave.local", check=False)
    assert dig == "192.0.2.7\n"
    ping = (*inside, "ping", "-c", "1", "-W", "1", server)
    assert "1 received" not in run(*ping, check=False)
    assert site.ok("expose") == f"{server}\n"
    assert "1 received" in run(*ping)
    assert site.ok("hide") == f"{server}\n"
    assert "1 received" not in run(*ping, check=False)
    assert site.ok("dns-lookup", "web") == f"{address}\n", "names are served on"
    assert site.ok("detach", site.container) == f"{address}\n"
    assert site.ok("dns-lookup", "web") == ""
    assert site.ok("dns-lookup", "printer") == "192.0.2.7\n"


def test_refusal_of_the_router_is_printed_unchanged(site: Site) -> None:
    launch(site, "--no-dns")
    for arguments, errors in (
        (("attach", "net:172.30.0.0/24"), "range 172.30.0.0/24 out of bounds: 10.32.0.0/12\n"),
        (("attach", "net:10.33.1.5/24"), "invalid subnet - bits after network prefix are not all zero: 10.33.1.5/24\n"),
        (("attach", "net:10.33.1.0/31"), "invalid subnet - smaller than minimum size 4: 10.33.1.0/31\n"),
        (("expose", "net:nonsense"), "invalid address 'net:nonsense': give a subnet, as in net:10.40.0.0/24\n"),
    ):
        more = [site.container] if arguments[0] == "attach" else []
        assert site.weave(*arguments, *more) == (1, "", errors)
    assert site.ok("dns-args") == ""


def test_reset_leaves_nothing(site: Site) -> None:
    launch(site)
    site.ok("prime")
    site.ok("attach", site.container)
    site.ok("expose")
    site.ok("reset")
    assert ruleset(site.host) == ""
    assert set(site.directory.glob("**/*")) <= {site.directory / "log", site.directory / "log/weaver.log"}
    assert run("ip", "-n", site.container, "-o", "link").count("\n") == 1
