"""Helpers that read the leases, ring and state path of either kind of router."""

import json
from typing import Any

from lab.router import Router


def owned(router: Router) -> dict[str, list[str]]:
    """Return a router's leases by container."""
    rows = json.loads(router.get("/ip", "application/json"))["owned"] or ()
    return {row["containerid"]: row["addrs"] for row in rows}


def ring(router: Router) -> list[tuple[Any, ...]]:
    """Return a router's ring without the versions, which rise with every report of free addresses."""
    entries = router.report()["IPAM"]["Entries"] or ()
    return [(entry["Token"], entry["Size"], entry["Peer"]) for entry in entries]


def prefix(router: Router) -> str:
    return str(router.directory / "weave")
