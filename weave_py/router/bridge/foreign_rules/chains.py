"""Reads other programs' base chains from nftables and from legacy iptables, in one form."""

import contextlib
from collections.abc import Iterator
from functools import cache
from itertools import pairwise
from pathlib import Path

from linux.errors import as_host_error
from linux.nft import readback
from linux.nft.own_tables import is_own_table
from linux.nft.ruleset import ChainPolicy, Family, Hook
from linux.nft.wire import NftSession
from weave_py.router.bridge.foreign_rules import index, legacy, xtables
from weave_py.router.bridge.foreign_rules.model import Chain, InstalledRule, Rule, Verdict
from weave_py.router.bridge.foreign_rules.nft_table import PARSER_ERRORS, LiveTable
from weave_py.router.bridge.foreign_rules.services import is_service_chain
from weave_py.router.bridge.programs import IPTABLES

FILTER_TABLE, FIREWALLD_TABLE = "filter", "firewalld"
IP_VERSIONS = {Family.IP: 4, Family.IP6: 6}


def list_foreign_chains(hook: Hook, *, ipv6: bool = False) -> list[readback.BaseChain]:
    """Return the chains of nftables at a hook, except ours and kube-proxy's. Raises NftError, OSError."""
    return [
        base
        for base in index.list_base_chains(hook)
        if ipv6 or base.family is not Family.IP6
        if not is_own_table(base.family, base.table) and not is_service_chain(base.table, base.name)
    ]


def list_chains_for_version(hook: Hook, version: int) -> list[readback.BaseChain]:
    """Return the foreign chains at a hook that the packets of an IP version pass. Raises NftError, OSError."""
    return [base for base in list_foreign_chains(hook, ipv6=True) if IP_VERSIONS.get(base.family, version) == version]


def find_filter_chain(family: Family, name: str) -> readback.BaseChain | None:
    """Return a built-in chain of iptables-nft's table `filter`, if it exists. Raises NftError, OSError."""
    if (found := readback.find_chain(FILTER_TABLE, name, family)) is None:
        return None
    drops = found.drops and not readback.is_dormant(FILTER_TABLE, family)
    return readback.BaseChain(family, FILTER_TABLE, name, Hook[name], ChainPolicy.DROP if drops else ChainPolicy.ACCEPT)


def is_iptables_chain(base: readback.BaseChain, table: str = FILTER_TABLE) -> bool:
    """Return whether iptables-nft manages this chain, as a part of the given table."""
    return base.family in IPTABLES and (base.table, base.name) == (table, base.hook.name)


@contextlib.contextmanager
def open_chain(base: readback.BaseChain) -> Iterator[Chain]:
    """Read a chain of nftables. Within the context, other chains and sets are read on demand. Raises HostError."""
    name = f"{base.family.name.lower()} {base.table} {base.name}"
    with as_host_error(f"unable to read chain {name}", *PARSER_ERRORS), NftSession() as session:
        table = LiveTable(session, base.family, base.table)
        policy = Rule("the policy", verdict=Verdict.DROP if base.policy is ChainPolicy.DROP else Verdict.ACCEPT)
        yield Chain(name, table.read_installed(base.name), policy, cache(table.read_chain))


@contextlib.contextmanager
def open_legacy_chain(program: str, table: str, name: str, *options: str) -> Iterator[Chain]:
    """Read a chain of legacy iptables, with these options of `-S`. Raises HostError."""
    listing = legacy.list_rules(program, table, *options)
    with as_host_error(f"unable to read the {name} chain", *PARSER_ERRORS):
        policies, chains = xtables.parse_table(listing, Path(program).name)
        commands = (words for words in xtables.split_commands(listing) if words[:2] == ["-A", name])
        rules = []
        for words, rule in zip(commands, chains[name], strict=True):
            arguments = [word.removeprefix('"').removesuffix('"') for word in words]
            rules.append(InstalledRule(dict(pairwise(arguments)).get("--comment", ""), [rule], arguments=arguments))
        yield Chain(name, rules, Rule("the policy", verdict=policies[name]), chains.__getitem__)
