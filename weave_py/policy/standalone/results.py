"""The process that reports the container runtime's cached results of CNI ADD, which only root can read.

libcni writes a file for each attachment before any container of the pod starts, and removes it after CNI DEL. Files
may be left from earlier boots. This process prints all attachments as a line of JSON, at first and after each change.
It has no capabilities, takes no requests, and ends when its standard input does.
"""

import contextlib
import json
import os
import select
import sys
from ipaddress import ip_interface
from pathlib import Path
from typing import NamedTuple

from linux.privileges import limit_capabilities

# A pod's status reports the addresses of this interface only. Multus can add others.
_PRIMARY_INTERFACE = "eth0"
_POLL_S = 0.05
# Files are written in place, and timestamps are coarse. So the directory is also read without a sign of change.
_POLLS_PER_SCAN = 20


class Attachment(NamedTuple):
    """A pod's connection to its primary network."""

    pod_id: str
    interfaces: list[str]  # the interfaces on the node
    addresses: list[str]


def format_pod_id(namespace: str, name: str, uid: str) -> str:
    """Return a pod's unique ID.

    The UID alone is not enough: a static pod's UID comes from an annotation, which any new Pod can have.
    """
    return f"{namespace}/{name}/{uid}"


def parse_pod_id(pod_id: str) -> tuple[tuple[str, str], str]:
    """Return the pod's key and its UID."""
    namespace, name, uid = pod_id.split("/", 2)
    return (namespace, name), uid


def parse_result(text: bytes) -> Attachment | None:
    """Return None for anything but the result of a pod's primary interface. Raises ValueError if incomplete."""
    document = json.loads(text)
    try:
        arguments, result = dict(document["cniArgs"]), document["result"]
        pod_id = format_pod_id(arguments["K8S_POD_NAMESPACE"], arguments["K8S_POD_NAME"], arguments["K8S_POD_UID"])
        interfaces = [str(one["name"]) for one in result.get("interfaces") or () if not one.get("sandbox")]
        addresses = [str(ip_interface(one["address"]).ip) for one in result.get("ips") or ()]
        return Attachment(pod_id, interfaces, addresses) if document["ifName"] == _PRIMARY_INTERFACE else None
    except KeyError, TypeError, ValueError, AttributeError:
        return None


def read_results(directory: Path, known: dict[str, Attachment | None]) -> dict[str, Attachment | None]:
    """Return the complete files by name. A name has its sandbox's ID, so the `known` ones are not read again."""
    results = {}
    # weave-npc reports each port that lacks a result.
    with contextlib.suppress(OSError):
        for name in os.listdir(directory):
            with contextlib.suppress(OSError, ValueError):
                results[name] = known[name] if name in known else parse_result((directory / name).read_bytes())
    return results


def _read_change_time(directory: Path) -> int:
    try:
        return directory.stat().st_mtime_ns
    except OSError:
        return 0


def _report_results(directory: Path) -> None:
    reported = None
    while True:
        changed_at = _read_change_time(directory)
        if (results := read_results(directory, reported or {})) != reported:
            print(json.dumps(list(filter(None, results.values()))), flush=True)
            reported = results
        for _ in range(_POLLS_PER_SCAN):
            if select.select([sys.stdin], [], [], _POLL_S)[0]:
                return
            if _read_change_time(directory) != changed_at:
                break


if __name__ == "__main__":
    limit_capabilities()
    _report_results(Path(sys.argv[1]))
