"""What a token of `weave invite` is worth after its use, its expiry and its revocation."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.console_sessions import await_success, open_hosts, run_ok
from tests.e2e.test_join import Hosts, await_ping, expect_refusal, invite
from weave_py.hosts.membership.statements import decode_credentials
from weave_py.hosts.membership.token import Grant, encode_grant
from weave_py.shared.config.flags import Flags

pytestmark = pytest.mark.timeout(600)


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    with open_hosts("hub", "one", "two", "three") as shells:
        run_ok(shells["hub"], "weave init")
        yield tuple(shells.values())


def test_used_token_admits_nobody_while_its_host_is_off(hosts: Hosts) -> None:
    hub, laptop, thief, _ = hosts
    replaced, line = invite(hub, "laptop"), invite(hub, "laptop")
    expect_refusal(thief, replaced, "was replaced")
    run_ok(hub, "weave launch --replace")
    assert "nine more minutes" in run_ok(laptop, f"{line} && script -qec 'weave stop' /dev/null")
    run_ok(hub, "weave launch --replace")
    expect_refusal(thief, line, "is used up")
    run_ok(laptop, line)
    await_ping(hub, "laptop")
    run_ok(laptop, "weave reset")
    expect_refusal(laptop, line, "is used up")


def test_token_ends_by_time_and_by_revocation(hosts: Hosts) -> None:
    hub, laptop, *_ = hosts
    expect_refusal(laptop, invite(hub, "laptop --expires 1s; sleep 1"), "has expired")
    line = invite(hub, "laptop")
    run_ok(hub, "weave revoke laptop")
    expect_refusal(laptop, line, "or revoked")
    for option in ("--expires 7d", "--expires 0", "--uses 0", "--uses 1001", "--uses x"):
        expect_refusal(hub, f"weave invite laptop {option}", f"invalid {option.split()[0]}")


def test_fleet_gets_numbered_names_and_keys_that_are_revoked_singly(hosts: Hosts) -> None:
    hub, one, two, three = hosts
    line = invite(hub, "edge --uses 50")
    with ThreadPoolExecutor() as pool:
        greetings = list(pool.map(lambda shell: run_ok(shell, line), (one, two)))
    assert sorted(text.partition("This host is ")[2][:7] for text in greetings) == ["edge-1.", "edge-2."]
    first, second = (one, two) if "edge-1." in greetings[0] else (two, one)
    assert "edge-1." in run_ok(first, line)
    assert "all hosts have confirmed" in run_ok(hub, "weave revoke edge-1")
    await_success(first, "weave report -f '{{.HostKeys.IsRevoked}}' | grep true")
    await_ping(second, "hub")

    assert "revoked: edge-2\n" in run_ok(hub, "weave revoke edge")
    expect_refusal(three, line, "or revoked")
    line = invite(hub, "edge --uses 2 --via 192.168.1.1" + ("3" if second is two else "2"))
    expect_refusal(second, line, "not as the token's peer")
    assert "edge-3." in run_ok(three, line)
    await_ping(three, "edge-2")


def test_token_of_0_4_0_still_joins(hosts: Hosts) -> None:
    hub, laptop, other, _ = hosts
    run_ok(other, f"{invite(hub, 'laptop')} && weave stop")
    key = run_ok(other, "cut -d ' ' -f 2 /etc/weave/host-key | base64 -d | od -An -v -tx1")
    password = run_ok(hub, "cat /etc/weave/mesh-password").strip().encode()
    flags = {Flags.ipalloc_range: "10.32.0.0/12"}
    grant = Grant("laptop", password, decode_credentials(bytes.fromhex(key)), ("192.168.1.11:6783",), flags)
    assert "laptop.weave.local" in run_ok(laptop, f"weave join {encode_grant(grant)}")
