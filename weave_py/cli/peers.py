"""`weave connect, forget, rmpeer, prime, rejoin, confirm-move`: manages peers and the address ring that they share."""

import json
import sys

from weave_py.shared.console.client import CliError, NotServedError, build_path, call_router
from weave_py.shared.console.terminal import print_hint
from weave_py.shared.console.timing import TIMING


def connect_peers(*peers: str, replace: bool = False) -> int:
    form = [("peer", peer) for peer in peers]
    call_router("POST", "/connect", [("replace", "true"), *form] if replace else form)
    return 0


def forget_peers(*peers: str) -> int:
    if sys.stderr.isatty():
        targets = call_router("GET", "/status/targets").split()
        for peer in peers:
            if peer not in targets:
                print_hint(f"{peer} is not among the given peers: {' '.join(targets) or 'there are none'}")
    call_router("POST", "/forget", [("peer", peer) for peer in peers])
    return 0


def await_ring(*, force: bool = False) -> int:
    """Run `weave prime`."""
    return _request_ring("POST", TIMING.request_timeout) if force else _request_ring("GET", timeout=None)


def rejoin_ring() -> int:
    return _request_ring("DELETE", TIMING.request_timeout)


def confirm_move() -> int:
    try:
        call_router("POST", "/confirm-move")
    except NotServedError:
        print_hint("there is nothing to confirm: the state belongs to this machine")
    return 0


def _request_ring(method: str, timeout: float | None) -> int:
    try:
        call_router(method, "/ring", timeout=timeout)
    except NotServedError as error:
        raise CliError("addresses are not allocated: the router was started without --ipalloc-range") from error
    return 0


def remove_peers(*peers: str, force: bool = False, strict: bool = False, as_json: bool = False) -> int:
    """Run `weave rmpeer`. If one peer fails, continue with the others."""
    query = {"force": "true"} if force else {}
    exit_code, address_counts = 0, {}
    for peer in peers:
        try:
            response = call_router("DELETE", build_path("peer", peer, **query))
        except CliError as error:
            print(error, file=sys.stderr)
            exit_code = 1
            continue
        count = response.partition(" ")[0]
        address_counts[peer] = int(count) if count.isdecimal() else 0
        if not as_json:
            sys.stdout.write(response)
        if strict and not address_counts[peer]:
            exit_code = 1
    if as_json:
        print(json.dumps(address_counts, indent=2))
    return exit_code
