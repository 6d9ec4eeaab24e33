"""Real routers with host keys: all kinds of links, what a revoked host leaves behind, and the way from a password."""

import json
import os
import shutil
import signal
import tarfile
from base64 import b64decode, b64encode

import pytest

from dns.message import NOERROR, NXDOMAIN
from lab.net import LabError
from lab.releases import LATEST_RELEASE
from lab.router import RANGE, Router, peer_name, wait_until
from lab.traffic import pinging, run_echo_session
from lab.wan.gateway import Nat
from lab.wan.testbed import create_wan
from tests.clusters import cluster, mesh_links
from tests.disks import fill, small_disk
from tests.e2e.host_keys import (
    await_frames,
    await_revocation,
    find_authority,
    find_key,
    invite,
    list_receivers,
    revoke,
    start_revoke,
    start_with_key,
)
from tests.e2e.test_peer_states import FLAGS, query_web
from tests.releases import require_release
from tests.rings import await_one_ring
from weave_py.hosts.membership.key_file import read_key_file


def list_findings(router):
    """Return the doctor's remedies by code, for the subjects that do not depend on the machine."""
    findings = json.loads(router.weave("doctor", "--json", check=False))["Findings"]
    subjects = ("connections", "ring", "names", "agreement", "settings")
    return {finding["Code"]: finding["Remedy"] for finding in findings if finding["Check"] in subjects}


def test_revocation_ends_punched_links_and_frames_over_tcp():
    with create_wan() as wan:
        hub, office = wan.add_host("hub"), wan.add_host("office")
        home, laptop = (wan.add_host(name, Nat.PORT_PRESERVING) for name in ("home", "laptop"))
        for host in (hub, home, laptop):
            wan.drop(office, host, protocol="udp")
        for host in wan.hosts:
            wan.start(host, [] if host is hub else [hub], invite(wan, host.number))
        wan.await_way(laptop, home, "direct", protocol="udp")
        wan.await_way(office, hub, "direct", protocol="tcp")
        for revoked in (laptop, office):
            assert {hub, home} <= list_receivers(wan.containers, revoked)
            with (
                pinging(wan.containers[home], hub.overlay),
                start_revoke(wan, wan.routers[hub], f"host{revoked.number}") as command,
            ):
                for member in {hub, home, office} - {revoked}:
                    await_revocation(wan.routers[member], revoked.number)
                assert not list_receivers(wan.containers, revoked)
                assert "all hosts have confirmed" in command.communicate()[0]


@pytest.mark.parametrize("state", ["connected", "router away", "gone"])
def test_revoked_host_leaves_only_its_addresses_and_gets_them_back(state):
    with cluster(ipam=RANGE, dns=True) as testbed:
        one, two = start_with_key(testbed, 1, [], *FLAGS), start_with_key(testbed, 2, [1], *FLAGS)
        testbed.await_links(mesh_links(2))
        web = testbed.attach(2)
        two.add_name("web.weave.local", web.namespace, web.address)
        await_one_ring(testbed)
        wait_until("the name resolves", lambda: query_web(one) == NOERROR, 30)
        testbed.underlay.cut(2, down=state == "gone")
        if state != "connected":
            two.stop(kill=True)
            wait_until("the host is missed", lambda: list_findings(one), 90, 2)

        output, code = revoke(testbed, one, "host2")
        assert code == 0 and output.endswith(f"free them: weave rmpeer {peer_name(2)}\n")
        assert query_web(one) == NXDOMAIN and not list_findings(one)
        assert "Status: required" in one.get("/status") and "Revocations: 1\n" in one.get("/status")

        two.stop()
        testbed.underlay.cut(2, down=False)
        two = start_with_key(testbed, 2, [1], *FLAGS)
        wait_until("it learns why", lambda: "this host's key was revoked" in two.get("/status/connections"), 30)
        assert list(list_findings(two)) == ["host-revoked"]

        two.stop()
        invite(testbed, 2)
        two = start_with_key(testbed, 2, [1], *FLAGS)
        wait_until("the name is back", lambda: query_web(one) == NOERROR, 30)
        assert [f"{web.address}/12"] in two.list_allocations().values() and not list_findings(two)


def test_revocation_works_with_an_old_authority_and_outlasts_the_state():
    with cluster() as testbed:
        one = start_with_key(testbed, 1, [])
        invite(testbed, 2)
        backup = find_authority(testbed).read_bytes()
        revoke(testbed, one, "host2")
        invite(testbed, 2)
        one.post("/members")
        find_authority(testbed).write_bytes(backup)
        assert revoke(testbed, one, "host2")[1] == 0
        one.stop()
        one.reset_host()
        start_with_key(testbed, 1, [])
        two = start_with_key(testbed, 2, [1])
        wait_until("its second key is refused", lambda: two.report()["HostKeys"]["IsRevoked"], 30)


def test_revoke_fails_while_the_host_stays_connected_without_its_key():
    with cluster() as testbed:
        one = start_with_key(testbed, 1, [])
        start_with_key(testbed, 2, [1], "--keys-optional")
        invite(testbed, 3)
        testbed.start(3, [2], password="secret")
        testbed.await_routes()
        output, code = revoke(testbed, one, "host3")
        assert code == 1 and "(host3) is still connected" in output


def test_member_with_a_full_disk_expels_at_once_and_confirms_when_it_has_stored(tmp_path):
    with small_disk(tmp_path / "disk") as disk, cluster() as testbed:
        one = start_with_key(testbed, 1, [])
        start_with_key(testbed, 2, [1], f"--db-prefix={disk}/weave")
        start_with_key(testbed, 3, [1, 2])
        testbed.await_links(mesh_links(3))
        os.kill(testbed.routers[3].pid, signal.SIGSTOP)
        fill(disk / "ballast")
        output, code = revoke(testbed, one, "host3")
        assert code == 1 and "  host2 has not confirmed" in output and testbed.neighbours(2) == {1}
        (disk / "ballast").unlink()
        wait_until("it confirms", lambda: revoke(testbed, one, "host3")[1] == 0, 60)
        for number in (1, 2):
            testbed.routers[number].stop(kill=True)
        restarted = start_with_key(testbed, 2, [], f"--db-prefix={disk}/weave")
        assert restarted.report()["HostKeys"]["Revocations"] == 1


def test_mesh_goes_from_a_password_to_keys_and_back_under_traffic():
    with cluster() as testbed:
        testbed.start(1, [], password="secret")
        testbed.start(2, [1], password="secret", build=require_release(LATEST_RELEASE))
        containers = {number: testbed.container(number) for number in (1, 2)}
        keys = {number: invite(testbed, number) for number in (1, 2, 3)}

        def restart(number, *flags):
            testbed.routers[number].stop()
            testbed.start(number, [3 - number], *flags, password="secret")
            exchanges = session.exchanges
            wait_until("the connection goes on", lambda: session.has_exchanged(exchanges + 20), 60)

        def assert_revoke_prints(text, code):
            result = revoke(testbed, testbed.routers[1], "host3")
            assert text in result[0] and result[1] == code

        await_frames(containers, 1)
        with run_echo_session(containers[1], containers[2], "10.32.0.2") as session:
            assert_revoke_prints("this mesh has no host keys", 1)
            restart(1, keys[1], "--keys-optional")
            assert_revoke_prints("host1 has --keys-optional", 1)
            assert list(list_findings(testbed.routers[1])) == ["keys-optional"]
            assert testbed.routers[1].report()["HostKeys"]["PeersWithoutKey"] == [peer_name(2)]
            restart(2, keys[2], "--keys-optional")
            restart(1, keys[1])
            assert_revoke_prints("host2 does not require keys", 1)
            # A member cannot change the password of a router that requires keys.
            assert json.loads(testbed.routers[2].post("/password"))["Lacking"]
            assert testbed.routers[1].request("POST", "/password").status == 409
            restart(2, keys[2])
            assert_revoke_prints("all hosts have confirmed", 0)
            with pytest.raises(LabError, match="no key is given"):
                restart(1)
            restart(1, keys[1], "--keys-optional")
            restart(2, "--keys-optional")
            restart(1)


def test_copied_disk_does_not_displace_its_original(monkeypatch):
    list_flags = Router.flags
    # Without --name, the certificate decides.
    monkeypatch.setattr(Router, "flags", lambda router: list_flags(router)[2:])
    with cluster(ipam=RANGE) as testbed:
        for number in (2, 3):
            (etc := testbed.directory / f"h{number}/root/etc").mkdir(parents=True)
            (etc / "machine-id").write_text(f"{number:032}\n")
        start_with_key(testbed, 1, [])
        original = start_with_key(testbed, 2, [1])
        testbed.await_links(mesh_links(2))
        for path in original.directory.glob("weavedata.sqlite*"):
            shutil.copy(path, testbed.directory / "h3")
        shutil.copy(testbed.directory / "key2", testbed.directory / "key3")
        copy = start_with_key(testbed, 3, [1])
        wait_until("the copy is refused", lambda: copy.report()["Router"].get("Namesakes"), 30)
        assert "invite it under a name of its own" in list_findings(copy)["duplicate-peer-name"]
        assert "connection deleted" not in original.log


def test_wrong_requests_get_one_line_and_no_key_is_ever_shown():
    with cluster(launched=True) as testbed:
        (testbed.directory / "revocations").write_text("damaged")
        one, two = (start_with_key(testbed, n, [3 - n], "--log-level=debug") for n in (1, 2))
        testbed.await_links(mesh_links(2))
        assert "revocations has invalid entries" in two.log
        for label, reason in (("host1", "is this host"), ("host9", "the members are host1, host2"), ("a b", "invalid")):
            output, code = revoke(testbed, one, label)
            assert code == 1 and reason in output and output.count("\n") == 1
        for body in ("", "entries=%25", f"entries={'A' * 136}"):
            assert one.request("POST", "/revocations", body=body).status == 400
        shown = revoke(testbed, one, "host2")[0].encode() + two.log.encode()
        one.weave("report", "--bundle", "--output", str(path := testbed.directory / "bundle.tar.gz"))
        with tarfile.open(path) as bundle:
            shown += b"".join(bundle.extractfile(member).read() for member in bundle)
        shown += b"".join(file.read_bytes() for file in one.directory.glob("weavedata.*") if file.is_file())
        assert b'"HostKeys"' in shown and b"the peer's host key was revoked" in shown
        seeds = [read_key_file(find_key(testbed, number)).seed for number in (1, 2)]
        for seed in (*seeds, b64decode(json.loads(find_authority(testbed).read_text())["key"])):
            forms = [seed, seed.hex().encode(), repr(seed).encode(), *(b64encode(seed[at:][:24]) for at in range(3))]
            assert not any(form in shown for form in forms)
