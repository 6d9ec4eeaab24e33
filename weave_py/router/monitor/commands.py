"""`weave events, ping, ui`: the commands of the mesh monitor."""

import json
import sys
import time
from collections.abc import Sequence
from typing import Any

from weave_py.shared.console.client import JSON_TYPE, CliError, build_path, call_router, fetch_report
from weave_py.shared.console.durations import parse_duration
from weave_py.shared.console.timing import TIMING

# Polls of `weave events -f` overlap, to catch events that a node stored late.
_EVENTS_OVERLAP_S = 10.0
# Equal events this close in time are one event, because clock offsets are measured anew for each poll.
_EVENTS_CLOCK_TOLERANCE_S = 0.5


def show_events(*, since: str = "", nodes: Sequence[str] = (), follow: bool = False, as_json: bool = False) -> int:
    seconds = parse_duration(since or "24h")
    printed_at: dict[tuple[str, ...], float] = {}
    silent_nodes: set[str] = set()
    try:
        while True:
            polled_at = time.time()
            response = _fetch_events(seconds, nodes)
            for event in response["Events"]:
                key = (event["Node"], event["Kind"], event["Peer"], event["Text"])
                if not follow or event["At"] > printed_at.get(key, 0.0) + _EVENTS_CLOCK_TOLERANCE_S:
                    print(json.dumps(event) if as_json else _format_event(event), flush=True)
                    printed_at[key] = event["At"]
            for name in sorted(set(response["Silent"]) - silent_nodes):
                print(f"no answer from {name}", file=sys.stderr)
            silent_nodes = set(response["Silent"])
            if not follow:
                return 0
            time.sleep(TIMING.events_poll_interval)
            seconds = time.time() - polled_at + _EVENTS_OVERLAP_S
    except KeyboardInterrupt:
        return 0


def _fetch_events(seconds: float, nodes: Sequence[str]) -> Any:
    from urllib.parse import urlencode

    query = urlencode([("seconds", f"{seconds:.1f}"), *(("node", node) for node in nodes)], errors="replace")
    return json.loads(call_router("GET", f"/events?{query}", accept=JSON_TYPE))


def _format_event(event: dict[str, Any]) -> str:
    from weave_py.shared.log import escape_unprintable

    timestamp = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(event["At"]))
    peer = f" [{event['PeerNickName'] or event['Peer']}]" if event["Peer"] and event["Kind"] != "peer" else ""
    return escape_unprintable(f"{timestamp}  {event['NickName'] or event['Node']}{peer}  {event['Text']}")


def ping(destination: str, *, as_json: bool = False) -> int:
    """Run `weave ping`. Returns 1 if the path does not work."""
    path = build_path("ping", destination) + ("?terminal=true" if sys.stdout.isatty() and not as_json else "")
    response = call_router("POST", path, accept=JSON_TYPE, timeout=TIMING.operation_timeout)
    result = json.loads(response)
    sys.stdout.write(f"{response}\n" if as_json else result["Said"])
    return 0 if result["Works"] else 1


def open_web_ui() -> int:
    import os
    import shutil
    import subprocess

    report = fetch_report()
    # `kubectl weave ui` forwards this port, through which every user of the operator's machine counts as root.
    address = call_router("POST", "/ui-listener") if "Cluster" in report else report["HTTP"]["Address"]
    if not address or address.startswith("/"):
        raise CliError("the HTTP API has no TCP address: start the router with --http-addr 127.0.0.1:6784")
    host, _, port = address.rpartition(":")
    url = f"http://{'127.0.0.1' if host in ('', '0.0.0.0', '[::]') else host}:{port}/ui"
    print(url, flush=True)
    # Browsers refuse to run as root.
    if sys.stdout.isatty() and os.geteuid() != 0 and os.environ.get("DISPLAY") and (opener := shutil.which("xdg-open")):
        subprocess.run([opener, url], check=False)
    return 0
