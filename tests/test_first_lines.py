"""A newcomer finds a behaviour by names and first lines: its file is among the three that match a question best."""

import ast
import functools
import math
import re
from collections import Counter
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
PACKAGES = (
    "bpf",
    "cni",
    "dns",
    "fastdp",
    "host",
    "ipam",
    "kube",
    "mesh",
    "moby",
    "nft",
    "npc",
    "overlay",
    "sleeve",
    "weave_py",
)

QUESTIONS = {
    "duplicate connection to a peer": "mesh/connection_admission.py",
    "TTL of a DNS answer": "dns/authoritative.py",
    "MTU of a container": "host/mtu.py",
    "frame for an unknown MAC address": "overlay/forwarding.py",
    "address of a pod that ended is freed": "cni/release.py",
    "policy change is written to the kernel": "npc/controller.py",
    "password in the handshake": "mesh/handshake.py",
    "short id is chosen": "mesh/shortids.py",
    "which addresses to dial, and when": "mesh/connection_maker.py",
    "DNS clients that are refused": "dns/clients.py",
    "damaged state file": "weave_py/store/file.py",
    "IPv6 address derived from IPv4": "ipam/inet6.py",
    "names of Docker containers": "moby/names.py",
    "readiness probe of a node": "weave_py/api/readiness.py",
    "two hosts with one peer name": "mesh/namesakes.py",
    "choice of the data path": "overlay/datapath_selection.py",
    "connection limit of a router": "mesh/connection_admission.py",
    "when a failed connection is tried again": "mesh/connection_maker.py",
    "NAT rule for exposed host": "host/rules.py",
    "replayed datagrams are dropped": "sleeve/replay.py",
    "packets that network policy dropped": "npc/drops.py",
    "addresses of a host that is gone": "ipam/reclaim.py",
    "path MTU discovery": "sleeve/pmtu.py",
    "key of ESP is derived": "fastdp/esp.py",
}


def stems(text: str) -> set[str]:
    """The first letters of each word, so that forms of a word are equal."""
    return {word.rstrip("s")[:5] for word in re.findall(r"[a-z0-9]+", text.lower())}


@functools.cache
def modules() -> dict[str, tuple[set[str], set[str]]]:
    """The words in the path of each module, and in the first lines of its docstring."""
    found = {}
    for path in (path for package in PACKAGES for path in (ROOT / package).rglob("*.py")):
        if path.name != "__init__.py":
            name = str(path.relative_to(ROOT))
            opening = " ".join((ast.get_docstring(ast.parse(path.read_text())) or "").split())[:400]
            found[name] = stems(name.replace("_", " ")), stems(opening)
    return found


@functools.cache
def rarity() -> dict[str, float]:
    """The weight of each word: the fewer modules have it, the more it tells."""
    counts = Counter(word for path, opening in modules().values() for word in path | opening)
    return {word: math.log(len(modules()) / count) for word, count in counts.items()}


@pytest.mark.parametrize(("question", "file"), QUESTIONS.items())
def test_a_behaviour_is_found_in_three_files(question: str, file: str) -> None:
    asked = stems(question)

    def match(name: str) -> float:
        path, opening = modules()[name]
        return 1.5 * sum(rarity()[word] for word in asked & path) + sum(rarity()[word] for word in asked & opening)

    best = sorted(modules(), key=match, reverse=True)[:3]
    assert file in best, best
