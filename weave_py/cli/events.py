"""`weave events`, `weave ping` and `weave ui`: events of all nodes, tests of a path, and the page."""

import json
import re
import sys
import time
from typing import Any

from weave_py.cli.arguments import refuse_options, take_flag, take_value, take_values
from weave_py.cli.client import CliError, UsageError, api_path, call

_UNITS = {"s": 1, "m": 60, "h": 3600, "d": 86400}
_DURATION = re.compile(r"(?:[0-9]+(?:\.[0-9]+)?[smhd])+")
_AGAIN_S, _LATE_S, _SAME_S = 2.0, 10.0, 0.5
_JSON = "application/json"


def events(arguments: list[str]) -> int:
    """`weave events`."""
    words = list(arguments)
    as_json, follow = take_flag(words, "--json"), take_flag(words, "-f") | take_flag(words, "--follow")
    seconds = _seconds(take_value(words, "--since") or "24h")
    nodes = take_values(words, "--node")
    refuse_options(words)
    if words:
        raise UsageError("")
    shown: dict[tuple[str, ...], float] = {}
    silent: set[str] = set()
    try:
        while True:
            begun = time.time()
            found = _ask(seconds, nodes)
            for row in found["Events"]:
                # With `-f`, a node's answers overlap, and its clock is compared again each time.
                key = (row["Node"], row["Kind"], row["Peer"], row["Text"])
                if not follow or row["At"] > shown.get(key, 0.0) + _SAME_S:
                    print(json.dumps(row) if as_json else _line(row), flush=True)
                    shown[key] = row["At"]
            for name in sorted(set(found["Silent"]) - silent):
                print(f"no answer from {name}", file=sys.stderr)
            silent = set(found["Silent"])
            if not follow:
                return 0
            time.sleep(_AGAIN_S)
            # Also read events that a node stored late.
            seconds = time.time() - begun + _LATE_S
    except KeyboardInterrupt:
        return 0


def _ask(seconds: float, nodes: list[str]) -> Any:
    from urllib.parse import urlencode

    query = urlencode([("seconds", f"{seconds:.1f}"), *(("node", node) for node in nodes)], errors="replace")
    return json.loads(call("GET", f"/events?{query}", accept=_JSON))


def _seconds(text: str) -> float:
    if not _DURATION.fullmatch(text):
        raise CliError(f"--since {text!r} is no duration: write 30m, 2h or 7d")
    return sum(float(number) * _UNITS[unit] for number, unit in re.findall(r"([0-9.]+)([smhd])", text))


def _line(row: dict[str, Any]) -> str:
    from weave_py.log import printable

    at = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(row["At"]))
    about = f" [{row['PeerNickName'] or row['Peer']}]" if row["Peer"] and row["Kind"] != "peer" else ""
    return printable(f"{at}  {row['NickName'] or row['Node']}{about}  {row['Text']}")


def ping(arguments: list[str]) -> int:
    """`weave ping`; returns 1 if the path does not work."""
    words = list(arguments)
    as_json = take_flag(words, "--json")
    refuse_options(words)
    if len(words) != 1:
        raise UsageError("")
    answer = call("POST", api_path("ping", words[0]), accept=_JSON, timeout=60.0)
    found = json.loads(answer)
    sys.stdout.write(f"{answer}\n" if as_json else found["Said"])
    return 0 if found["Works"] else 1


def page(arguments: list[str]) -> int:
    """`weave ui`."""
    import os
    import shutil
    import subprocess

    if arguments:
        raise UsageError("")
    address = json.loads(call("GET", "/report", accept=_JSON))["HTTP"]["Address"]
    if not address or address.startswith("/"):
        raise CliError("the HTTP API has no TCP address: start the router with --http-addr 127.0.0.1:6784")
    host, _, port = address.rpartition(":")
    url = f"http://{'127.0.0.1' if host in ('', '0.0.0.0', '[::]') else host}:{port}/ui"
    print(url, flush=True)
    # Browsers refuse to run as root.
    if sys.stdout.isatty() and os.geteuid() != 0 and os.environ.get("DISPLAY") and (opener := shutil.which("xdg-open")):
        subprocess.run([opener, url], check=False)
    return 0
