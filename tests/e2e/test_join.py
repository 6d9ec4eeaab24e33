"""`weave init`, `invite` and `join` on hosts without systemd. test_first_mesh.py has the hosts with it."""

from collections.abc import Iterator

import pytest

from tests.console_sessions import Shell, await_success, open_hosts, run_ok

pytestmark = pytest.mark.timeout(600)

Hosts = tuple[Shell, ...]
# A failed join keeps the file with which it can be repeated.
CONFIGURATION = "find /etc/weave /etc/default/weave -type f ! -name '*.pending' 2>/dev/null | sort | xargs -r sha256sum"
OBJECTS = "ls -AI weave /etc; ls -A /var/lib; ip -brief link; nft list tables"
# A running router changes its own objects, so its pid stands for them.
EVERYTHING = f"{CONFIGURATION}; cat /run/weave/weaver.pid || ({OBJECTS})"
# An entry's version is left out, since it rises whenever the owner reports its free addresses.
RANGES = "weave report -f '{{range .IPAM.Entries}}{{.Token}} {{.Size}} {{.Peer}} {{.Nickname}},{{end}}'; echo"


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    with open_hosts("hub", "laptop", "third") as shells:
        yield tuple(shells.values())


def invite(hub: Shell, arguments: str) -> str:
    """Return the printed command, which a warning may precede."""
    return run_ok(hub, f"weave invite {arguments}").splitlines()[-1]


def expect_refusal(shell: Shell, command: str, reason: str, unchanged: str = EVERYTHING) -> None:
    before = run_ok(shell, unchanged)
    status, output = shell.run(command)
    assert (status, output.count("\n")) == (1, 1) and reason in output, output
    assert run_ok(shell, unchanged) == before


def await_ping(shell: Shell, name: str) -> None:
    await_success(shell, f'ping -c 1 -W 1 "$(weave dns-lookup {name})"')


def test_host_joins_repeats_returns_after_a_revocation_and_leaves(hosts: Hosts) -> None:
    hub, laptop, third = hosts
    run_ok(hub, "ip route add 10.40.0.0/16 via 192.168.1.1")
    run_ok(hub, "ip link add docker0 up type bridge && ip address add 172.17.0.1/16 dev docker0")
    assert "does not survive a reboot" in run_ok(hub, "weave init --dns-domain corp.internal. --port 7000")
    line = invite(hub, "laptop")
    assert "laptop.corp.internal (172.30." in run_ok(
        laptop, f'echo "{line}" | fold -w 30 | weave join --mtu 1300 --ipalloc-init observer -'
    )
    run_ok(laptop, 'ping -c 1 "$(weave dns-lookup hub)"')
    assert "DefaultSubnet: 172.30.0.0/17" in run_ok(laptop, "weave status")
    assert run_ok(laptop, "weave status targets; stat -c %a /etc/weave/*") == "192.168.1.11\n600\n600\n600\n"

    for shell, command in ((hub, "weave init"), (laptop, line)):
        before = run_ok(shell, EVERYTHING)
        run_ok(shell, command)
        assert run_ok(shell, EVERYTHING) == before
    password, _, key = run_ok(laptop, "cat /etc/weave/mesh-password /etc/weave/host-key").split()
    bundle = run_ok(laptop, "weave report --bundle -o - | tar -xzO; echo")
    assert "key-file" in bundle
    assert not any(secret in bundle for secret in (password, key[50:80], line[40:80]))

    expect_refusal(laptop, "weave init", "has joined a mesh")
    expect_refusal(laptop, "weave invite third", "the host that ran 'weave init'")
    expect_refusal(laptop, invite(hub, "third"), "not as the token's peer")
    expect_refusal(hub, "weave invite hub", "name of this host")
    expect_refusal(hub, "weave init --ipalloc-range 10.9.0.0/16", "another --ipalloc-range")
    address = run_ok(laptop, "weave expose")
    run_ok(hub, "weave revoke third && weave revoke laptop")
    run_ok(laptop, invite(hub, "laptop"))
    assert run_ok(laptop, "weave expose") == address
    await_ping(hub, "laptop")

    run_ok(third, "weave init")
    expect_refusal(laptop, other := invite(third, "laptop"), "another password or range")
    run_ok(laptop, "weave reset")
    leftovers = run_ok(laptop, "ls /etc/weave; grep -e -- /etc/default/weave").split()
    assert leftovers == ["invitation.pending", "--mtu=1300"]
    run_ok(laptop, other)
    await_ping(laptop, "third")


def test_failed_command_prints_why_and_leaves_a_new_host_as_it_was(hosts: Hosts) -> None:
    hub, laptop, third = hosts
    expect_refusal(hub, "weave invite laptop", "weave init")
    expect_refusal(hub, "weave init --ipalloc-range 10.9.0.1/16", "10.9.0.1/16")
    expect_refusal(hub, "weave init hub", "--nickname")
    expect_refusal(hub, "weave init --trusted-subnets 10.0.0.0/8", "without a host's key")
    expect_refusal(hub, "weave init --host 192.168.1.99", "192.168.1.99")
    run_ok(hub, "weave init")
    expect_refusal(hub, "weave invite laptop --via http://hub", "invalid --via")
    expect_refusal(laptop, invite(hub, "laptop --via 192.168.1.13"), "connection refused", "ls -A /etc")

    line = invite(hub, "laptop")
    run_ok(laptop, "ip route add 10.40.0.0/16 via 192.168.1.1")
    expect_refusal(laptop, line, "overlaps the route 10.40.0.0/16")
    run_ok(laptop, "ip route del 10.40.0.0/16")
    run_ok(hub, "weave stop")
    before = run_ok(laptop, EVERYTHING)
    run_ok(laptop, f"{line} & until weave status; do sleep 0.1; done; kill -HUP $!; ! wait $!")
    assert run_ok(laptop, EVERYTHING) == before
    run_ok(hub, "weave launch && weave revoke laptop")
    expect_refusal(laptop, line, "key was revoked")

    expect_refusal(laptop, (line := invite(hub, "laptop")) + " --host 192.168.1.99", "192.168.1.99")
    expect_refusal(third, line, "is used up")
    run_ok(laptop, line)
    ranges = run_ok(hub, RANGES)
    expect_refusal(third, invite(hub, "laptop"), "each host needs a token")
    assert run_ok(hub, RANGES) == ranges and "laptop" in ranges
    await_ping(hub, "laptop")


def test_hub_changes_the_domain_and_recovers_from_lost_files(hosts: Hosts) -> None:
    hub, laptop, _ = hosts
    run_ok(hub, "weave init")
    run_ok(laptop, invite(hub, "laptop"))
    assert "invited before" in run_ok(hub, "script -qc 'weave invite laptop' /dev/null")
    expect_refusal(laptop, "weave init --keys-optional", "no connection to 192.168.1.11", CONFIGURATION)
    expect_refusal(hub, "weave init --nickname gate", "fixes its name")
    run_ok(hub, "echo damaged > /etc/weave/host-key; weave init --dns-domain corp.internal.")
    assert "remove any that is wrong" in run_ok(laptop, invite(hub, "laptop --via 192.168.1.13 --via 192.168.1.11"))
    await_ping(laptop, "hub.corp.internal")

    run_ok(hub, "rm /etc/weave/authority")
    expect_refusal(hub, "weave init", "lost authority")
    run_ok(laptop, "sed -i 's/--key-file/--keys-optional &/' /etc/default/weave; weave launch --replace")
    assert "apply the rules again" in run_ok(hub, "sed -i /dns-domain/d /etc/default/weave; weave init --keys-optional")
    assert "laptop.weave.local" in run_ok(laptop, invite(hub, "laptop"))
    run_ok(hub, "weave init")
    await_ping(hub, "laptop")

    run_ok(
        hub, "cp -a /etc/weave /run/keys; cp /etc/default/weave /run/flags; weave reset; cp -aT /run/keys /etc/weave"
    )
    expect_refusal(hub, "weave init", "restore its /etc/default/weave")
    run_ok(hub, "cp /run/flags /etc/default/weave; weave init")
    await_ping(hub, "laptop")


def test_launched_mesh_invites_with_its_password_and_then_gets_keys(hosts: Hosts) -> None:
    hub, laptop, third = hosts
    launch = "weave launch --password ' $s3\"cret' --ipalloc-range 10.9.0.0/16 --conn-limit 77"
    run_ok(hub, f"{launch} && weave expose -h hub")
    address = run_ok(laptop, f"{launch} 192.168.1.11 >/dev/null 2>&1 && weave expose")
    run_ok(third, invite(laptop, "third"))
    await_ping(third, "hub")
    run_ok(hub, "weave password rotate --finish || weave password finish")

    expect_refusal(hub, "weave init", "add --keys-optional")
    run_ok(hub, "weave init --keys-optional")
    await_success(hub, "weave status | grep 'Peers: 3'")
    expect_refusal(hub, "weave init", "have no key yet")
    lines = {laptop: invite(hub, "laptop"), third: invite(hub, "third")}
    failing = lines[laptop].replace("--keys-optional", "--host 192.168.1.99")
    expect_refusal(laptop, failing, "192.168.1.99", f"{CONFIGURATION}; weave status targets")
    await_ping(laptop, "hub")

    for shell, line in lines.items():
        run_ok(shell, line)
    for shell, line in {hub: "weave init", **lines}.items():
        run_ok(shell, line.replace("--keys-optional", ""))
        assert run_ok(shell, "weave report -f '{{.HostKeys.Required}}'").strip() == "true"
    assert run_ok(laptop, "grep -q conn-limit=77 /etc/default/weave && weave expose") == address
    await_ping(third, "laptop")


def test_hosts_that_were_launched_without_options_invite_and_join(hosts: Hosts) -> None:
    hub, laptop, third = hosts
    for shell in hosts:
        run_ok(shell, "weave launch && ip netns add web")
    address, _ = (run_ok(shell, "weave attach /run/netns/web").strip() for shell in (hub, laptop))
    password = run_ok(hub, "weave password show")
    line = invite(hub, "laptop 2>/dev/null")
    assert line.startswith("weave join ") and "\n" not in line
    assert run_ok(hub, "weave report -f '{{.HostKeys.Required}}'").strip() == "true"
    assert run_ok(hub, "cat /etc/weave/mesh-password") == password

    expect_refusal(laptop, line, "has 1 container")
    run_ok(laptop, "weave detach /run/netns/web && weave expose 10.32.7.7/12")
    state = CONFIGURATION + "; weave password show; weave report -f '{{.Router.Name}}'; hostname -I | xargs -n1 | sort"
    expect_refusal(laptop, f"{line} --host 192.168.1.99", "192.168.1.99", state)
    run_ok(laptop, line)
    await_success(laptop, f"ping -c 1 -W 1 {address}")

    password = run_ok(third, "weave password show")
    run_ok(third, "weave init")
    assert run_ok(third, "cat /etc/weave/mesh-password") == password
