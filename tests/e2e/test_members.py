"""`weave members` and `weave rename`, the names of hosts, and the document beside 0.4.0 and after a restore."""

import json

import pytest

from lab.releases import LATEST_RELEASE
from lab.router import RANGE, wait_until
from tests.clusters import chain_links, cluster, mesh_links
from tests.console_sessions import await_success, open_hosts, run_ok
from tests.disks import fill, small_disk
from tests.e2e import host_keys
from tests.e2e.host_keys import find_authority, find_key, revoke, start_with_key
from tests.e2e.test_join import expect_refusal, invite
from tests.releases import require_release

pytestmark = pytest.mark.timeout(600)


def await_states(read_members, **expected):
    """Wait until the list has exactly these states by name, and return its rows by name."""
    rows = {}

    def has_states():
        rows.clear()
        rows.update((row["Name"], row) for row in json.loads(read_members()))
        print(rows)
        return {name: row["State"] for name, row in rows.items()} == expected

    wait_until(f"the members are {expected}", has_states, 90, 0.5)
    return rows


def read_by(shell):
    return lambda: run_ok(shell, "weave members --json")


def await_lookup(shell, name, address):
    await_success(shell, f'test "$(weave dns-lookup {name})" = "{address}"')


def test_every_member_lists_the_states_and_absent_hosts_fail_no_revocation():
    with open_hosts("hub", "desk", "laptop") as shells:
        hub, desk, laptop = shells.values()
        run_ok(hub, "weave init")
        for name in ("desk", "laptop"):
            run_ok(shells[name], invite(hub, name))
        address = run_ok(laptop, "weave expose").strip()
        invite(hub, "spare")
        invite(hub, "edge --uses 2 --expires 1s; sleep 1")
        assert run_ok(hub, "weave revoke edge") == "The invitation for edge admits no further host.\n"
        await_success(desk, f"weave members | grep -E '^laptop +{address} +connected'")

        run_ok(laptop, "weave stop")
        rows = await_states(read_by(desk), hub="connected", desk="connected", laptop="unreachable", spare="invited")
        assert rows["laptop"]["Addresses"] == [address] and rows["laptop"]["LastSeen"]
        run_ok(desk, "weave launch --replace")
        await_success(desk, f"weave members | grep -E '^laptop +{address} +unreachable, last seen 2'")
        as_user = "setpriv --reuid 65534 --regid 65534 --clear-groups"
        assert "spare" in run_ok(desk, f"{as_user} weave members | grep 'invited, never joined'")

        run_ok(laptop, "weave launch")
        await_states(read_by(laptop), hub="connected", desk="connected", laptop="connected", spare="invited")
        run_ok(laptop, "weave reset")
        await_states(read_by(hub), hub="connected", desk="connected", laptop="left", spare="invited")
        assert "Back up" in run_ok(hub, "weave revoke desk")
        files = run_ok(hub, "sha256sum /etc/weave/*")
        output = run_ok(hub, "weave revoke desk")
        assert "nothing was changed" in output and "all hosts have confirmed" in output and "Back up" not in output
        assert run_ok(hub, "sha256sum /etc/weave/*") == files and "Revocations: 1\n" in run_ok(hub, "weave status")
        await_states(read_by(hub), hub="connected", desk="revoked", laptop="left", spare="invited")


def test_host_has_one_name_which_changes_and_which_no_container_takes():
    with open_hosts("hub", "desk") as shells:
        hub, desk = shells.values()
        run_ok(hub, "weave init")
        run_ok(desk, line := invite(hub, "desk"))
        of_hub, of_desk = (run_ok(shell, "weave expose").strip() for shell in (hub, desk))
        run_ok(desk, "ip netns add box && weave attach box && weave dns-add box -h hub.weave.local")
        for shell in (hub, desk):
            await_success(shell, "weave doctor | tr -s ' \\n' ' ' | grep 'not lead to the container box .* on desk'")
            await_lookup(shell, "hub", of_hub)

        expect_refusal(hub, "weave rename desk hub", "the name hub is taken")
        expect_refusal(hub, "weave rename dusk other", "no host has joined as dusk")
        expect_refusal(desk, "weave rename desk other", "the host that ran 'weave init'")
        assert run_ok(hub, "weave rename desk workstation") == "desk is now called workstation.\n"
        for command in ("true", "weave launch --replace", line):
            run_ok(desk, command)
            await_lookup(hub, "workstation", of_desk)
            await_lookup(hub, "desk", "")
            await_success(hub, "weave status ipam | grep -F '(workstation)' && ! weave status peers | grep desk")

        run_ok(hub, "weave rename hub central && weave init")
        await_lookup(desk, "central", of_hub)
        await_lookup(desk, "hub", run_ok(desk, "weave ps box | cut -d ' ' -f 3 | cut -d / -f 1").strip())
        run_ok(desk, "weave stop")
        assert "when it connects" in run_ok(hub, "weave rename workstation desk")
        run_ok(desk, "sed -i 's/--nickname.desk/--nickname typo/' /etc/default/weave && weave launch")
        await_lookup(hub, "desk", of_desk)
        assert "weave rename desk typo" in desk.run("weave doctor --json")[1]
        run_ok(hub, "weave revoke desk")
        await_success(desk, "weave report -f '{{.HostKeys.IsRevoked}}' | grep true")


def test_invitation_puts_its_groups_into_the_document_before_the_token_is_printed():
    with open_hosts("hub") as shells:
        hub = shells["hub"]
        run_ok(hub, "weave init")
        for words in ("edge --uses 2 --group guests --group a,b", "desk --group admins", "pc --group admins", "pc"):
            invite(hub, words)
        groups = {row["Name"]: row["Groups"] for row in json.loads(read_by(hub)())}
        of_edge = ["a", "b", "guests"]
        assert groups == {"hub": [], "edge-1": of_edge, "edge-2": of_edge, "desk": ["admins"], "pc": []}
        expect_refusal(hub, "weave invite admins", "admins would name both")
        expect_refusal(hub, "weave invite other --group desk", "desk would name both")
        expect_refusal(hub, "weave invite other --group a.b", "invalid group name 'a.b'")
        assert "other" not in run_ok(hub, "weave members")


def test_upgraded_authority_signs_by_itself_and_the_document_crosses_0_4_0():
    with cluster(ipam=RANGE) as testbed:
        keys, old = {number: host_keys.invite(testbed, number) for number in (1, 2, 3)}, require_release(LATEST_RELEASE)
        testbed.start(1, [], keys[1], "--no-discovery", password="secret", build=old)
        two = testbed.start(2, [1], keys[2], "--no-discovery", password="secret", build=old)
        testbed.await_links(chain_links(2))
        testbed.routers[1].stop()
        one = start_with_key(testbed, 1, [2], "--no-discovery")
        await_states(lambda: one.get("/members"), host1="connected", host2="connected", host3="invited")
        # The router of 0.4.0 has stored nothing for a later neighbour. Host 3 must get even an unchanged document.
        find_authority(testbed).rename(testbed.directory / "moved")
        three = start_with_key(testbed, 3, [2], "--no-discovery")
        await_states(lambda: three.get("/members"), host1="connected", host2="connected", host3="connected")
        assert three.get("/members/document") == one.get("/members/document")
        assert two.report()["Agreement"]["Agreed"] and "Traceback" not in two.log

        (testbed.directory / "moved").rename(find_authority(testbed))
        one.stop()
        one = testbed.start(1, [2], keys[1], "--no-discovery", password="secret", build=old)
        testbed.await_links(chain_links(3))
        assert revoke(testbed, one, "host3")[1] == 0


def test_restored_authority_revokes_a_host_that_only_a_restarted_member_remembers():
    with cluster() as testbed:
        one, two = start_with_key(testbed, 1, []), start_with_key(testbed, 2, [1])
        backup = find_authority(testbed).read_bytes()
        three = start_with_key(testbed, 3, [1, 2])
        await_states(lambda: two.get("/members"), host1="connected", host2="connected", host3="connected")
        for router in (one, three, two):
            router.stop()
        one.reset_host()
        find_authority(testbed).write_bytes(backup)
        one = start_with_key(testbed, 1, [])
        start_with_key(testbed, 2, [1])
        wait_until("the authority knows host 3", lambda: "host3" in one.get("/members"), 30)
        testbed.await_links(mesh_links(2))
        assert revoke(testbed, one, "host3")[1] == 0
        three = start_with_key(testbed, 3, [2])
        wait_until("its key is refused", lambda: three.report()["HostKeys"]["IsRevoked"], 30)


def test_authority_with_a_full_disk_expels_at_once_and_stores_when_repeated(tmp_path):
    with small_disk(tmp_path / "disk") as disk, cluster() as testbed:
        (disk / "keys").mkdir()
        find_key(testbed, 1).parent.symlink_to(disk / "keys")
        one = start_with_key(testbed, 1, [], f"--db-prefix={disk}/weave")
        two, _ = start_with_key(testbed, 2, [1]), start_with_key(testbed, 3, [1, 2])
        testbed.await_links(mesh_links(3))
        fill(disk / "ballast")
        output, code = revoke(testbed, one, "host3")
        assert code == 1 and "No space left on device" in output and "is not stored yet" in output
        wait_until("both expel it", lambda: (testbed.neighbours(1), testbed.neighbours(2)) == ({2}, {1}), 30)
        (disk / "ballast").unlink()
        output, code = revoke(testbed, one, "host3")
        assert code == 0 and "Back up" in output and two.report()["HostKeys"]["Revocations"] == 1
        assert len(json.loads(find_authority(testbed).read_text())["revocations"]) == 1
