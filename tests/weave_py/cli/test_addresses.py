"""Commands for addresses and DNS records, with a fake router and real namespaces."""

import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass, replace
from ipaddress import IPv4Interface
from pathlib import Path

import pytest

from tests.namespaces import namespace, run, within
from tests.weave_py.cli.fake_router import FakeRouter, served
from tests.weave_py.router.bridge.views import addresses, links
from tests.weave_py.shared.runtime import captures
from weave_py.router.bridge.device import ensure_bridge
from weave_py.router.bridge.ports.attach import attach
from weave_py.router.bridge.ports.pod_port import PodPort
from weave_py.router.names.commands import _parse_addresses
from weave_py.shared.console.client import CliError

Result = tuple[int, str, str]


@dataclass(frozen=True, slots=True)
class Site:
    """A host with a bridge, a container, and a router's API."""

    host: str
    container: str
    router: FakeRouter
    address: str

    def weave(self, *arguments: str) -> Result:
        """(exit code, output, errors) of a command on the host."""
        command = ["ip", "netns", "exec", self.host, sys.executable, "-m", "weave_py.cli", *arguments]
        env = {**os.environ, "WEAVE_HTTP_ADDR": self.address, "WEAVE_RUN_DIR": "/nonexistent"}
        process = subprocess.run(command, capture_output=True, text=True, timeout=300, env=env, check=False)
        return process.returncode, process.stdout, process.stderr

    def ok(self, *arguments: str) -> str:
        """The output of a command that succeeds silently."""
        code, output, errors = self.weave(*arguments)
        assert (code, errors) == (0, ""), errors
        return output


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    router = FakeRouter()
    with namespace() as host, namespace() as container, served(router, tmp_path / "api") as address:
        within(host, lambda: ensure_bridge("weave", "0a:00:00:00:00:01", 1400))
        yield Site(host, container, router, address)


@pytest.mark.release
def test_address_commands_reproduce_the_captured_session(site: Site) -> None:
    site.router.owned["cafebabe0001"] = ["10.32.0.1/12"]
    session = list(captures.session("prime", "dns-args", "expose", "hide", "rmpeer"))
    assert len(session) == 11
    for arguments, output, code in session:
        assert site.weave("--local", *arguments.split()) == (code, output, "")
    assert site.router.exposed == {}
    assert site.router.owned["weave:expose"] == []
    assert site.router.names == []
    assert "POST /expose/192.168.200.1/24 skipNAT=true" in site.router.requests


@pytest.mark.release
def test_bridge_type_prints_bridge(site: Site) -> None:
    assert site.weave("bridge-type") == (0, "bridge\n", "")
    assert site.weave("bridge-type", "--json") == (0, '"bridge"\n', "")


@pytest.mark.release
def test_expose_registers_a_name_and_hide_removes_it(site: Site) -> None:
    assert site.ok("expose", "-h", "gw.weave.local") == "10.32.0.1\n"
    assert site.router.names == [("weave:expose", "10.32.0.1", "gw.weave.local")]
    assert json.loads(site.ok("expose", "--json")) == ["10.32.0.1/12"]
    assert site.ok("hide") == "10.32.0.1\n"
    assert site.router.names == []


@pytest.mark.release
def test_hide_keeps_the_address_of_the_dns_server_allocated(site: Site) -> None:
    site.router.kept_for_dns.add("10.32.0.1")
    site.ok("expose")
    assert site.ok("hide") == "10.32.0.1\n"
    assert site.router.owned["weave:expose"] == ["10.32.0.1/12"]
    assert site.ok("hide") == "\n"
    assert site.router.owned["weave:expose"] == ["10.32.0.1/12"]


@pytest.mark.release
def test_subnet_outside_the_range_is_refused_and_allocations_are_undone(site: Site) -> None:
    message = "range 172.30.0.0/24 out of bounds: 10.32.0.0/12\n"
    assert site.weave("expose", "net:default", "net:172.30.0.0/24") == (1, "", message)
    assert site.router.owned["weave:expose"] == [], "the first address is released again"


@pytest.mark.release
def test_only_explicit_addresses_work_without_ipam(site: Site) -> None:
    site.router.off.add("ip")
    assert site.weave("expose") == (1, "", "IP address allocation must be enabled to use 'net:'\n")
    assert site.ok("expose", "10.32.0.7/12") == "10.32.0.7\n"
    assert site.ok("attach", "10.32.0.8/12", site.container) == "10.32.0.8\n"
    assert site.ok("detach", "10.32.0.8/12", site.container) == "10.32.0.8\n"
    site.router.off.add("ring")
    assert site.weave("prime")[::2] == (
        1,
        "addresses are not allocated: the router was started without --ipalloc-range\n",
    )


@pytest.mark.release
def test_attach_adds_addresses_and_detach_releases_them(site: Site) -> None:
    assert site.ok("attach", site.container) == "10.32.0.1\n"
    assert addresses(site.container, "ethwe") == {"10.32.0.1/12"}
    assert site.ok("attach", site.container) == "10.32.0.1\n"
    assert site.ok("attach", "net:default", "net:10.33.0.0/24", "10.40.0.9/16", site.container) == (
        "10.32.0.1 10.33.0.1 10.40.0.9\n"
    )
    assert site.router.owned[site.container] == ["10.32.0.1/12", "10.33.0.1/24", "10.40.0.9/16"]
    assert all(
        "check-alive=true" in request for request in site.router.requests if request.startswith(("POST /ip", "PUT"))
    )
    listing = site.ok("ps")
    assert [line.split()[0] for line in listing.splitlines()] == ["weave:expose", site.container]
    assert site.ok("ps", site.container) == listing.splitlines(keepends=True)[1]
    (entry,) = json.loads(site.ok("ps", site.container, "--json"))
    assert (entry["Container"], entry["Interface"]) == (site.container, "ethwe")
    assert entry["Addresses"] == listing.split()[-3:]
    assert site.ok("detach", "net:10.33.0.0/24", site.container) == "10.33.0.1\n"
    assert site.ok("detach", "--json", "10.40.0.9/16", site.container) == '[\n  "10.40.0.9/16"\n]\n'
    assert site.router.owned[site.container] == ["10.32.0.1/12"]
    assert site.ok("detach", site.container) == "10.32.0.1\n"
    assert site.router.owned[site.container] == []
    assert "ethwe" not in links(site.container)
    assert site.ok("detach", site.container) == "\n"


@pytest.mark.release
def test_only_explicit_addresses_work_without_a_router(site: Site) -> None:
    site = replace(site, address=str(Path(site.address).parent / "none"))
    absent = (1, "", "weave container is not present. Have you launched it?\n")
    assert site.weave("attach", site.container) == absent
    assert site.ok("attach", "10.32.0.9/12", "10.33.0.9/24", site.container) == "10.32.0.9 10.33.0.9\n"
    assert site.weave("detach", "net:10.33.0.0/24", site.container) == absent
    assert site.ok("detach", "10.33.0.9/24", site.container) == "10.33.0.9\n"
    assert site.ok("detach", site.container) == "10.32.0.9\n"
    assert "ethwe" not in links(site.container)


@pytest.mark.release
def test_detach_releases_the_address_of_a_removed_interface(site: Site) -> None:
    site.ok("attach", site.container)
    run("ip", "-n", site.container, "link", "del", "ethwe")
    assert site.ok("detach", site.container) == "10.32.0.1\n"
    assert site.router.owned[site.container] == []


def connect_by_runtime(site: Site, cidr: str) -> None:
    """Give the container an interface, a lease and a name, as podman does."""
    alias = PodPort("weave", site.container, "eth0", cidr).alias()
    within(site.host, lambda: attach(site.container, [IPv4Interface(cidr)], interface="eth0", alias=alias))
    site.router.owned[site.container] = [cidr]
    site.router.names.append((site.container, cidr.partition("/")[0], "web.weave.local"))


@pytest.mark.release
def test_detach_keeps_lease_and_name_of_an_address_that_the_container_still_has(site: Site) -> None:
    connect_by_runtime(site, "10.32.0.7/12")
    site.ok("attach", "10.50.0.9/24", site.container)
    code, output, errors = site.weave("detach", "10.50.0.9/16", site.container)
    assert (code, output) == (1, "") and "keeps 10.50.0.9/24 on ethwe" in errors
    code, output, errors = site.weave("detach", site.container)
    assert (code, output) == (0, "10.50.0.9\n") and "keeps 10.32.0.7/12 on eth0" in errors
    assert site.router.owned[site.container] == ["10.32.0.7/12"]
    assert site.router.names == [(site.container, "10.32.0.7", "web.weave.local")]


@pytest.mark.release
def test_attach_refuses_the_address_of_a_runtimes_interface(site: Site) -> None:
    connect_by_runtime(site, "10.32.0.7/12")
    code, output, errors = site.weave("attach", site.container)
    assert (code, output) == (1, "") and "10.32.0.7/12 is already on eth0" in errors
    assert "ethwe" not in links(site.container)
    assert site.router.owned[site.container] == ["10.32.0.7/12"]


@pytest.mark.release
def test_attach_refuses_a_lease_that_another_namespace_uses(site: Site) -> None:
    site.router.owned[site.container] = ["10.32.0.7/12"]
    with namespace() as previous:
        within(site.host, lambda: attach(previous, [IPv4Interface("10.32.0.7/12")]))
        code, _, errors = site.weave("attach", site.container)
    assert code == 1 and f"already on ethwe of {previous}" in errors


@pytest.mark.release
def test_hide_removes_a_gateway_only_by_its_address_and_says_how_to_restore_it(site: Site) -> None:
    site.ok("expose")
    connect_by_runtime(site, "10.32.0.7/12")
    run("ip", "-n", site.container, "route", "add", "default", "via", "10.32.0.1")
    code, output, errors = site.weave("hide", "net:default")
    assert (code, output, site.router.owned["weave:expose"]) == (1, "", ["10.32.0.1/12"]), errors
    code, output, errors = site.weave("hide", "10.32.0.1/12")
    assert (code, output) == (0, "10.32.0.1\n") and "weave expose 10.32.0.1/12" in errors


@pytest.mark.release
def test_hide_keeps_lease_and_name_of_an_address_that_the_bridge_has_with_another_prefix(site: Site) -> None:
    site.ok("expose", "-h", "gw.weave.local")
    run("ip", "-n", site.host, "address", "add", "10.32.0.1/12", "dev", "weave")
    code, output, errors = site.weave("hide", "10.32.0.1/24")
    assert (code, output) == (1, "") and "10.32.0.1/12" in errors
    run("ip", "-n", site.host, "address", "add", "10.32.0.1/24", "dev", "weave")
    assert site.ok("hide", "10.32.0.1/24") == "10.32.0.1\n"
    assert (site.router.owned["weave:expose"], len(site.router.names)) == (["10.32.0.1/12"], 1)


@pytest.mark.release
def test_failed_command_keeps_the_lease_that_it_repeated_with_another_prefix(site: Site) -> None:
    site.router.owned[site.container] = ["10.32.0.1/12"]
    assert site.weave("attach", "10.32.0.1/24", "net:172.30.0.0/24", site.container)[0] == 1
    run("ip", "-n", site.container, "link", "add", "ethwe", "type", "veth", "peer", "name", "else")
    assert site.weave("attach", "10.32.0.1/16", site.container)[0] == 1
    assert "10.32.0.1/12" in site.router.owned[site.container]


@pytest.mark.release
def test_failed_attach_releases_its_address(site: Site) -> None:
    run("ip", "-n", site.container, "link", "add", "ethwe", "type", "veth", "peer", "name", "else")
    code, output, errors = site.weave("attach", site.container)
    assert (code, output) == (1, "")
    assert errors.startswith("interface ethwe of the container was not made by weave on this host: detach it where")
    assert site.router.owned[site.container] == []


@pytest.mark.release
def test_attach_refuses_the_address_of_another_container(site: Site) -> None:
    site.router.owned["ctr3"] = ["10.33.2.7/24"]
    code, _, errors = site.weave("attach", "10.33.2.7/24", site.container)
    assert (code, errors) == (1, "Unable to claim: address 10.33.2.7/24 is already owned by ctr3\n")
    assert set(links(site.container)) == {"lo"}


NAMED = ["unshare", "--net", "--uts", "--mount", "sh", "-c"]
SCRIPT = """
hostname web; echo weave.local > /proc/sys/kernel/domainname
mount -t tmpfs tmpfs /etc && echo old > /etc/hosts && echo up && exec sleep 900
"""


@pytest.fixture
def web() -> Iterator[str]:
    """The pid of a process with the host name web.weave.local and its own /etc."""
    with subprocess.Popen([*NAMED, SCRIPT], stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"up\n"
        yield str(process.pid)
        process.kill()


@pytest.mark.release
def test_container_is_registered_under_its_host_name(site: Site, web: str) -> None:
    ident = f"netns:{Path(f'/proc/{web}/ns/net').stat().st_ino}"
    assert site.ok("attach", web) == "10.32.0.1\n"
    assert site.router.names == [(ident, "10.32.0.1", "web.weave.local")]
    assert site.ok("ps", web).split()[::2] == [ident, "10.32.0.1/12"]
    assert site.ok("dns-add", web, "-h", "www.weave.local") == ""
    assert site.ok("dns-add", "10.32.0.77", web) == ""
    assert site.router.names[1:] == [
        (ident, "10.32.0.1", "www.weave.local"),
        (ident, "10.32.0.77", "web.weave.local"),
    ]
    assert site.ok("dns-remove", web, "-h", "www.weave.local") == ""
    assert len(site.router.names) == 2
    assert site.ok("detach", web) == "10.32.0.1\n"
    assert site.router.names == [(ident, "10.32.0.77", "web.weave.local")]
    assert site.ok("dns-remove", web) == ""
    assert site.router.names == []
    assert site.ok("attach", "--without-dns", web) == "10.32.0.1\n"
    assert site.router.names == []


@pytest.mark.release
def test_rewrite_hosts_writes_entries_and_follows_no_symlink(site: Site, web: str) -> None:
    root = Path(f"/proc/{web}/root")
    assert site.ok("attach", "--rewrite-hosts", "--add-host", "db:10.32.0.9", "--add-host=x:10.1.1.1", web)
    lines = (root / "etc/hosts").read_text().splitlines()
    assert lines[0] == "# created by Weave - BEGIN"
    assert [line.split() for line in lines[2:6] if not line.startswith("#")] == [
        ["10.32.0.1", "web.weave.local", "web"],
        ["10.32.0.9", "db"],
        ["10.1.1.1", "x"],
    ]
    assert "127.0.0.1       localhost" in lines
    assert site.weave("attach", "--add-host", "db", web)[::2] == (
        1,
        "--add-host db: give a name and an address, as in db:10.32.0.9\n",
    )
    # A container's symbolic link must not lead to a file of the host.
    (root / "etc/hosts").unlink()
    (root / "etc/hosts").symlink_to("/etc/passwd")
    code, _, errors = site.weave("attach", "--rewrite-hosts", web)
    assert (code, errors) == (1, f"unable to write /etc/hosts of {web}: Too many levels of symbolic links\n")


@pytest.mark.release
def test_rewrite_hosts_keeps_a_host_name_without_a_domain(site: Site, web: str) -> None:
    script = "echo '(none)' > /proc/sys/kernel/domainname"
    subprocess.run(["nsenter", "--target", web, "--uts", "sh", "-c", script], check=True)
    site.ok("attach", "--rewrite-hosts", web)
    assert ["10.32.0.1", "web"] in map(str.split, Path(f"/proc/{web}/root/etc/hosts").read_text().splitlines())
    assert site.router.names == []
    assert site.weave("attach", "--add-host", ":10.32.0.9", web)[0] == 1


@pytest.mark.release
def test_name_without_a_dot_gets_the_domain(site: Site) -> None:
    site.ok("expose", "-h", "laptop")
    site.ok("dns-add", "10.200.100.123", "-h", "printer")
    assert [name for _, _, name in site.router.names] == ["laptop.weave.local", "printer.weave.local"]
    site.ok("dns-remove", "10.200.100.123", "-h", "printer")
    assert len(site.router.names) == 1


@pytest.mark.release
def test_dns_add_registers_external_addresses(site: Site) -> None:
    site.ok("dns-add", "10.200.100.123", "10.200.100.124", "-h", "printer.weave.local")
    assert site.router.names == [("weave:extern", f"10.200.100.{last}", "printer.weave.local") for last in (123, 124)]
    site.ok("dns-remove", "10.200.100.123", "-h", "printer.weave.local")
    assert len(site.router.names) == 1
    assert site.weave("dns-add", site.container)[2] == (
        f"{site.container} has no address on the bridge: attach it, or give addresses\n"
    )
    assert site.weave("dns-add", "10.1.1.1", site.container)[2] == (
        f"{site.container} has no host name with a domain: give one with -h\n"
    )


@pytest.mark.release
def test_only_dns_lookup_fails_while_dns_is_off(site: Site) -> None:
    site.router.off |= {"domain", "name"}
    assert site.ok("dns-args") == ""
    message = "DNS is off: the router was started with --no-dns\n"
    assert site.weave("dns-lookup", "web") == (1, "", message)
    assert site.ok("attach", site.container) == "10.32.0.1\n"


@pytest.mark.release
def test_dns_commands_wait_until_the_server_has_an_address(site: Site) -> None:
    site.router.dns_refusals = 1
    assert site.ok("dns-args") == "--dns=127.0.0.1 --dns-search=weave.local."
    site.router.dns_refusals, site.router.dns_port = 1, 1
    assert site.weave("dns-lookup", "web")[2] == "the DNS server at 127.0.0.1:1 does not answer\n"


@pytest.mark.release
def test_rmpeer_reports_the_addresses_taken_over(site: Site) -> None:
    assert site.ok("rmpeer", "host2", "nosuch") == "131072 IPs taken over from host2\n0 IPs taken over from nosuch\n"
    assert site.weave("rmpeer", "--strict", "nosuch")[0] == 1
    assert json.loads(site.ok("rmpeer", "--json", "host2")) == {"host2": 131072}


@pytest.mark.release
def test_dockers_bridge_is_shown_and_attached(site: Site) -> None:
    run("ip", "-n", site.host, "link", "add", "docker0", "type", "bridge")
    assert site.weave("docker-bridge-ip") == (1, "", "bridge docker0 has no IPv4 address\n")
    run("ip", "-n", site.host, "addr", "add", "172.17.0.1/16", "dev", "docker0")
    assert site.ok("docker-bridge-ip") == "172.17.0.1"
    for _ in range(2):
        assert site.ok("attach-bridge") == ""
    host_links = links(site.host)
    assert (host_links["vethwebldocker0"]["master"], host_links["vethwebgdocker0"]["master"]) == ("weave", "docker0")
    assert host_links["weave"]["mtu"] == 1400


@pytest.mark.release
def test_setup_is_silent_without_a_terminal(site: Site) -> None:
    assert site.ok("setup") == ""


# --- the resolver ---

RESPONSE = bytes.fromhex(
    "0000 8580 0001 0003 0000 0000"
    "03776562 05776561766505 6c6f63616c 00 0001 0001"
    "c00c 0005 0001 00000001 0002 c00c"
    "c00c 0001 0001 00000001 0004 0a200001"
    "c00c 0001 0001 00000001 0004 0a200002"
)


@pytest.mark.release
def test_dns_lookup_retries_and_falls_back_to_tcp(site: Site) -> None:
    def serve() -> tuple[socket.socket, socket.socket]:
        sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        sock.bind(("127.0.0.1", 0))
        return sock, socket.create_server(sock.getsockname())

    questions = []

    def respond(sock: socket.socket) -> None:
        for number in range(4):
            query, client = sock.recvfrom(512)
            questions.append(query[12:-11])
            # The first query is lost, and the last response is truncated.
            if 0 < number < 3:
                sock.sendto(query[:2] + RESPONSE[2:], client)
        sock.sendto(query[:2] + bytes.fromhex("8780 0001 0000 0000 0000") + RESPONSE[12:31], client)
        with listener.accept()[0] as connection:
            whole = query[:2] + RESPONSE[2:]
            connection.recv(2 + len(query), socket.MSG_WAITALL)
            connection.sendall(len(whole).to_bytes(2, "big") + whole)

    sock, listener = within(site.host, serve)
    with sock, listener:
        site.router.dns_port = sock.getsockname()[1]
        thread = threading.Thread(target=respond, args=(sock,))
        thread.start()
        for name in ("web", "web.Weave.Local", "web.weave.local."):
            assert site.ok("dns-lookup", name) == "10.32.0.1\n10.32.0.2\n"
        thread.join()
    assert [name.lower() for name in questions] == [b"\3web\5weave\5local\0\0\1\0\1"] * 4
    site.router.dns_port = 1
    code, _, errors = site.weave("dns-lookup", "web")
    assert (code, errors) == (9, "the DNS server at 127.0.0.1:1 does not answer\n")
    assert site.weave("dns-lookup", "x" * 64)[0] == 1


@pytest.mark.parametrize("length", range(len(RESPONSE)))
def test_truncated_dns_response_is_refused(length: int) -> None:
    with pytest.raises(CliError, match="malformed response"):
        _parse_addresses(RESPONSE[:length])


@pytest.mark.release
def test_hosts_file_that_is_shared_with_the_host_is_kept(web: str) -> None:
    script = (
        f"from weave_py.router.containers.etc_hosts import rewrite_hosts_file; rewrite_hosts_file('{web}', '', [], [])"
    )
    # The container's mount namespace stands in for the host's.
    command = ["nsenter", "--target", web, "--mount", "--wd", sys.executable, "-c", script]
    assert "this host's own file" in subprocess.run(command, capture_output=True, text=True, check=False).stderr
    assert Path(f"/proc/{web}/root/etc/hosts").read_text() == "old\n"


@pytest.mark.parametrize("arguments", [("dns-remove", "*"), ("dns-add", "", "-h", "web")])
def test_wildcard_or_empty_target_is_refused(site: Site, arguments: tuple[str, ...]) -> None:
    code, _, error = site.weave(*arguments)
    assert code != 0
    assert "target" in error
