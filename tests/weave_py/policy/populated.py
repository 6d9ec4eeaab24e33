"""The site of the table of cases, with all its pods and outside addresses."""

import contextlib
from collections.abc import Iterator
from typing import Any

from tests.weave_py.policy.cases import CASES, FIXTURES, OUTSIDE6
from tests.weave_py.policy.site import Site, site

Document = dict[str, Any]


@contextlib.contextmanager
def populated(wiring: str = "weave") -> Iterator[Site]:
    """By default with bridges that a cable joins."""
    nodes = {name: node["ips"] for fixture in FIXTURES.values() for name, node in fixture["nodes"].items()}
    with site(nodes, foreign(), wiring) as made:
        made.make_bridges()
        populate(made)
        yield made


def foreign() -> list[str]:
    """Addresses that are outside."""
    ends = {end for probe in _all_probes() for end in (probe["src"], probe["dst"])}
    return sorted(end.removeprefix("ext:") for end in {*ends, OUTSIDE6} if end.startswith("ext:"))


def populate(made: Site) -> None:
    """Every pod, whether a case has it or not."""
    for document in _all_documents():
        if not document["hostNetwork"] and document["ips"][0] not in made.pods:
            made.add_pod(document["node"], document["ips"])


def _all_documents() -> Iterator[Document]:
    for fixture in FIXTURES.values():
        yield from fixture["pods"]
    for case in CASES:
        yield from case.get("extra_pods", ())
        for step in case.get("steps", ()):
            for change in step["ops"]:
                if change["op"] == "apply" and change["kind"] == "Pod":
                    yield change["object"]


def _all_probes() -> Iterator[Document]:
    for case in CASES:
        for part in (case, *case.get("steps", ())):
            yield from part["probes"]
