"""Flags of weave-npc, as Weave Net's manifests and people write them."""

import pytest

from weave_py.policy.settings import NpcSettings, parse_settings
from weave_py.shared.arguments.parser import UsageError

NODE = {"HOSTNAME": "n1"}


@pytest.mark.parametrize(
    ("line", "level"),
    [("", "info"), ("--log-level=DEBUG", "debug"), ("-log-level Warn", "warn"), ("--log-level=fatal", "fatal")],
)
def test_log_levels_of_weave_net_are_accepted_in_any_case(line: str, level: str) -> None:
    assert parse_settings(line.split(), NODE).log_level == level


def test_allow_mcast_is_accepted_only_as_false() -> None:
    for line in ("--allow-mcast FALSE", "-allow-mcast=f"):
        parse_settings(line.split(), NODE)
    for line in ("--allow-mcast --bridge b", "--allow-mcast=true"):
        with pytest.raises(UsageError, match="--allow-mcast would pass the policies: remove it"):
            parse_settings(line.split(), NODE)


def test_extra_args_win_and_ignored_flags_are_listed() -> None:
    environment = {**NODE, "EXTRA_ARGS": "--node-name 'n 3' --max-list-size 10", "IPTABLES_BACKEND": "nft"}
    settings = parse_settings(["--node-name=n2"], environment)
    assert (settings.node_name, settings.ignored) == ("n 3", ("--max-list-size", "IPTABLES_BACKEND"))


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("--log-level=loud", "--log-level: expected one of debug, info, .*, got 'loud'"),
        ("--nod-name=n1", "flag provided but not defined: --nod-name=n1"),
        ("--dns-servers=10.96.0.10,kube-dns", "--dns-servers: expected IP addresses, comma-separated, got '10"),
        ("--dns-min-ttl=5m", "--dns-min-ttl: expected 1 to 604800 seconds, got '5m'"),
        ("stray", "flag provided but not defined: stray"),
        ("--bridge --hook=forward", "--bridge needs a value"),
        ("--node-name=", "no node name: give --node-name or HOSTNAME"),
    ],
)
def test_invalid_command_line_is_refused_with_the_reason(line: str, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        parse_settings(line.split(), NODE)


def test_help_lists_every_flag_in_the_common_format(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="0"):
        parse_settings(["--help"], {})
    text = capsys.readouterr().out
    assert text.startswith("weave-npc: Kubernetes network policy for the pods of this node\n\nUsage: weave-npc ")
    assert all(f"\n  {flag.synopsis} " in text for flag in NpcSettings.list_flags())
