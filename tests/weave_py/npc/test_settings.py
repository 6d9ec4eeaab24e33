"""Flags of weave-npc, as manifests of Weave Net and people write them."""

import pytest

from weave_py.npc.settings import UsageError, parse

NODE = {"HOSTNAME": "n1"}


@pytest.mark.parametrize(
    ("words", "level"),
    [
        ([], "info"),
        (["--log-level=DEBUG"], "debug"),
        (["-log-level", "Warn"], "warn"),
        (["--log-level=fatal"], "fatal"),
    ],
)
def test_log_levels_are_those_of_weave_net(words: list[str], level: str) -> None:
    assert parse(words, NODE).level == level


def test_what_is_wrong_is_named() -> None:
    with pytest.raises(UsageError, match="invalid choice: 'loud'"):
        parse(["--log-level=loud"], NODE)
    with pytest.raises(UsageError, match="flag provided but not defined: --nod-name=n1"):
        parse(["--nod-name=n1"], NODE)
    with pytest.raises(UsageError, match="no node name: give --node-name or HOSTNAME"):
        parse([], {})
