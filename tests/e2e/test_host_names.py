"""How the programs of a packaged host resolve names, beside a LAN with a name server and a search domain of its own."""

import contextlib
import json
import os
import re
from collections.abc import Iterator
from functools import partial

import pytest
from dnslib import RCODE, RR, DNSRecord
from dnslib.server import BaseResolver, DNSLogger, DNSServer

from lab.net import Underlay
from tests.e2e.test_first_mesh import await_output, shell, start_resolved
from tests.matrix.machine import Machine, find_missing_prerequisite, machine, renew_host
from tests.matrix.package import install_package
from tests.namespaces import within

pytestmark = pytest.mark.timeout(900)

NAS = "192.0.2.7"


class LanServer(BaseResolver):
    """A name server that knows only nas.lan, and records the names that it is asked for."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.names: set[str] = set()

    def resolve(self, request: DNSRecord, handler: object) -> DNSRecord:
        self.names.add(name := str(request.q.qname))
        response = request.reply()
        if name != "nas.lan.":
            response.header.rcode = RCODE.NXDOMAIN
        elif request.q.qtype == 1:
            response.add_answer(*RR.fromZone(f"{name} 0 A {NAS}"))
        return response


@pytest.fixture(params=["bookworm", "trixie"])
def site(request: pytest.FixtureRequest) -> Iterator[tuple[Machine, LanServer]]:
    if missing := find_missing_prerequisite():
        pytest.skip(missing)
    underlay = Underlay(f"nam{os.getpid()}")
    with contextlib.ExitStack() as stack:
        stack.callback(underlay.remove)
        lan = LanServer(underlay.host(2).address)
        create_server = partial(DNSServer, lan, lan.address, logger=DNSLogger(logf=lambda line: None))
        server = within(underlay.host(2).namespace, create_server)
        stack.callback(server.server.server_close)
        server.start_thread()
        stack.callback(server.stop)
        host = stack.enter_context(machine("debian", partial(renew_host, underlay, 1), request.param))
        host.write("/etc/resolv.conf", f"nameserver {lan.address}\nsearch lan\n")
        host.boot()
        install_package(host)
        yield host, lan


def look_up(name: str) -> str:
    return f"getent ahostsv4 {name} | cut -d ' ' -f 1 | uniq"


def list_name_findings(host: Machine) -> list[dict[str, str]]:
    findings = json.loads(host.weave("doctor", "--json", check=False))["Findings"]
    return [finding for finding in findings if finding["Check"] == "names"]


def follow_remedy(host: Machine, cause: str) -> None:
    (finding,) = list_name_findings(host)
    assert finding["What"] == f"programs on this host do not resolve names like hub.weave.local: {cause}"
    for lines, path in re.findall(r"write the lines (.*?) into (\S+);", finding["Remedy"]):
        host.write(path, "".join(f"{line}\n" for line in re.findall(r"'(.*?)'", lines)))
    (command,) = re.findall(r"run '(.*?)'", finding["Remedy"])
    shell(host, command)
    await_output(host, look_up("hub"), "10.32.0.1")
    assert shell(host, look_up("nas.lan")) == f"{NAS}\n"
    assert list_name_findings(host) == []


def test_doctor_names_each_cause_with_a_remedy_that_keeps_other_names(site: tuple[Machine, LanServer]) -> None:
    host, lan = site
    assert "systemd-resolved does not run" in shell(host, "weave init --nickname hub")
    follow_remedy(host, "systemd-resolved does not run")
    assert shell(host, look_up("nas")) == f"{NAS}\n"
    shell(host, "resolvectl revert weave")
    follow_remedy(host, "systemd-resolved does not ask the router")
    shell(host, "systemctl disable --now systemd-resolved")
    follow_remedy(host, "systemd-resolved does not run")
    shell(host, f"rm /etc/resolv.conf; echo nameserver {lan.address} >/etc/resolv.conf")
    follow_remedy(host, "/etc/resolv.conf does not name systemd-resolved")
    assert [name for name in lan.names if "weave.local" in name] == []


def test_short_names_are_those_of_hosts_and_no_query_loops(site: tuple[Machine, LanServer]) -> None:
    host, lan = site
    start_resolved(host)
    shell(host, f"systemctl restart systemd-resolved; resolvectl dns eth0 {lan.address}")
    assert "WARNING" not in shell(host, "weave init --nickname hub")
    shell(host, "weave expose 10.200.0.1/24; ip netns add nas; weave attach nas; weave dns-add nas -h nas.weave.local")
    assert shell(host, look_up("hub")) == "10.32.0.1\n"
    assert shell(host, look_up("nas.weave.local")) != shell(host, look_up("nas")) == ""
    assert shell(host, "resolvectl llmnr weave").endswith(": no\n")
    # LLMNR on any other interface would also answer names of one label, after seconds.
    shell(host, "for link in $(ls /sys/class/net | grep -vx lo); do resolvectl llmnr $link no; done")

    router = host.weave("report", "-f", "{{.DNS.Address}}").partition(":")[0]
    for server in ("127.0.0.53", router):
        assert shell(host, f"dig @{server} +short -x 10.32.0.1") == "hub.weave.local.\n"
        for question, status in (("-x 10.32.5.5", "NXDOMAIN"), ("-x 10.200.0.9", "SERVFAIL"), ("com NS", "SERVFAIL")):
            assert f"status: {status}" in shell(host, f"dig @{server} +tries=1 +timeout=60 {question}")
    assert "timeouts" not in json.loads(host.weave("report"))["DNS"]["Counts"]
    assert list_name_findings(host) == []
    assert [name for name in lan.names if re.search(r"weave\.local|32\.10\.in-addr", name)] == []

    shell(host, "resolvectl domain eth0 lan")
    for change in ("true", "systemctl stop weave"):
        shell(host, change)
        assert shell(host, look_up("nas")) == f"{NAS}\n"


def test_service_that_starts_after_the_router_resolves_names_at_once(site: tuple[Machine, LanServer]) -> None:
    host, _ = site
    start_resolved(host)
    shell(host, "weave init --nickname hub")
    service = "[Service]\nType=oneshot\nExecStart=getent ahostsv4 hub\nStandardOutput=file:/run/resolved-at-boot\n"
    host.write("/etc/systemd/system/early.service", f"[Unit]\nAfter=weave.service\n{service}")
    shell(host, "systemctl add-wants multi-user.target early.service")
    host.reboot()
    assert shell(host, "cat /run/resolved-at-boot").startswith("10.32.0.1 ")
