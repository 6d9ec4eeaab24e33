"""`weave status --watch`: shows the status every second until interrupted.

On a terminal each status replaces the last. Otherwise they follow each other, with timestamps and without colours, so
that they can be stored. If the router stops, the command waits for the next one.
"""

import contextlib
import sys
import time

from weave_py.shared.console.client import JSON_TYPE, CliError, NoRouterError, call_router
from weave_py.shared.console.terminal import STATE_COLOURS
from weave_py.shared.console.timing import TIMING


def watch_status(path: str) -> int:
    """Show the status at `path` repeatedly. Raises CliError only if the first request fails."""
    text = call_router("GET", path)
    with contextlib.suppress(KeyboardInterrupt):
        if sys.stdout.isatty():
            _redraw_forever(path, text)
        while True:
            print(f"--- {time.strftime('%Y-%m-%d %H:%M:%S')}\n{text}", end="", flush=True)
            text = _await_next_status(path)
    return 0


def watch_json(path: str) -> int:
    """Like `watch_status`, but print only a sequence of JSON documents, as `jq` reads it."""
    print(call_router("GET", path, accept=JSON_TYPE), flush=True)
    with contextlib.suppress(KeyboardInterrupt):
        while True:
            time.sleep(TIMING.watch_interval)
            try:
                print(call_router("GET", path, accept=JSON_TYPE), flush=True)
            except CliError as error:
                print(error, file=sys.stderr)
    return 0


def _await_next_status(path: str) -> str:
    time.sleep(TIMING.watch_interval)
    try:
        return call_router("GET", path)
    except NoRouterError as error:
        return "No router runs on this host.\n" if sys.stdout.isatty() else f"{error}\n"
    except CliError as error:
        return f"{error}\n"


def _redraw_forever(path: str, first_text: str) -> None:
    from rich.console import Console, RenderableType
    from rich.live import Live
    from rich.table import Table
    from rich.text import Text

    def colour_states(text: str) -> Text:
        coloured = Text(text)
        for state, colour in STATE_COLOURS.items():
            coloured.highlight_regex(rf"\b{state}\b", colour)
        return coloured

    def render_status(text: str) -> RenderableType:
        rows = [line.split(None, 3) for line in text.splitlines()]
        if path != "/status/connections" or not all(row[0] in ("->", "<-") and len(row) > 2 for row in rows):
            return colour_states(text.rstrip("\n"))
        table = Table("", "address", "state", "peer or error", title=f"{len(rows)} connections")
        for row in rows:
            table.add_row(*map(colour_states, row))
        return table

    with Live(render_status(first_text), console=Console(file=sys.stdout), auto_refresh=False) as live:
        while True:
            live.update(render_status(_await_next_status(path)), refresh=True)
