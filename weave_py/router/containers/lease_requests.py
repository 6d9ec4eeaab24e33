"""The command line's requests for endpoints, leases and their DNS records. All functions raise CliError."""

import contextlib
import json
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence

from weave_py.router.bridge.ports.owners import EXPOSED
from weave_py.shared.console.address_arguments import AddressRequest
from weave_py.shared.console.client import (
    CliError,
    NoRouterError,
    NotServedError,
    build_path,
    call_router,
    fetch_report,
)
from weave_py.shared.console.timing import TIMING

# A lost report would block the release of its addresses until the router's timeout.
_REPORT_ATTEMPTS = 3


def fetch_leases() -> dict[str, list[str]]:
    """Return the addresses of each holder on this host, as `ip/prefix`; none without a router that allocates."""
    with contextlib.suppress(NotServedError, NoRouterError):
        return {row["containerid"]: row["addrs"] for row in json.loads(call_router("GET", "/ip"))["owned"] or ()}
    return {}


def look_up_leases(holder: str, subnet: str) -> list[str]:
    """Return the holder's addresses in a subnet, or in the default one, each with the prefix of its lease."""
    with contextlib.suppress(NotServedError):
        return call_router("GET", _build_ip_path(holder, subnet)).split()
    return []


def fetch_default_subnet() -> str:
    return call_router("GET", "/ipinfo/defaultsubnet").strip()


def request_lease(holder: str, request: AddressRequest) -> str:
    """Allocate or claim an address, and return it as `ip/prefix`. This is idempotent, and may wait without limit."""
    query = {} if holder == EXPOSED else {"check-alive": "true"}
    with _explain_long_wait(holder):
        if request.address is not None:
            # Without a router that allocates, no other container can be given this address.
            with contextlib.suppress(NotServedError, NoRouterError):
                call_router("PUT", _build_ip_path(holder, str(request.address), **query), timeout=None)
            return str(request.address)
        try:
            return call_router("POST", _build_ip_path(holder, request.subnet, **query), timeout=None).strip()
        except NotServedError as error:
            raise CliError("IP address allocation must be enabled to use 'net:'") from error


def find_holder(proposed: str, evidence: Mapping[str, str], *, attaches: bool = False) -> tuple[str, int]:
    """Return a container's holder, and the number of the attach that begins; 0 if there is none to report."""
    # Weave Net does not serve `/endpoints`.
    with contextlib.suppress(NoRouterError, NotServedError):
        form = [*evidence.items(), ("attach", str(attaches).lower())]
        response = json.loads(call_router("POST", build_path("endpoints", proposed), form))
        return response["Holder"], response["Request"]
    return proposed, 0


def report_attach(holder: str, number: int, port: int = 0, ips: Sequence[str] = ()) -> list[str]:
    """End an attach, and return the addresses that the holder has lost meanwhile.

    This raises nothing, since the router also finds the port by itself.
    """
    form = [("request", str(number)), ("port", str(port)), *(("address", ip) for ip in ips)]
    for _ in range(_REPORT_ATTEMPTS if number else 0):
        with contextlib.suppress(CliError):
            return call_router("PUT", build_path("endpoints", holder), form).split()
    return []


def give_up_address(holder: str, ip: str) -> None:
    """Let the router release an address, unless an interface has it or is about to get it."""
    try:
        call_router("DELETE", build_path("endpoints", holder, ip))
    except NotServedError:
        # Weave Net cannot check whether the address is in use.
        call_router("DELETE", build_path("ip", holder, ip))


def delete_names(container_id: str, cidrs: Sequence[str], **query: str) -> None:
    """Remove the DNS records of addresses."""
    for cidr in cidrs:
        with contextlib.suppress(NotServedError):
            call_router("DELETE", build_path("name", container_id, cidr.partition("/")[0], **query))


@contextlib.contextmanager
def _explain_long_wait(holder: str) -> Iterator[None]:
    """While a request takes long, print why it waits, and again whenever the reason changes."""
    finished = threading.Event()

    def print_reasons() -> None:
        previous_reason = ""
        while not finished.wait(TIMING.wait_notice_interval):
            reason = _fetch_wait_reason(holder)
            if reason != previous_reason and not finished.is_set():
                print(f"waiting for an address: {reason}", file=sys.stderr, flush=True)
            previous_reason = reason

    threading.Thread(target=print_reasons, daemon=True).start()
    try:
        yield
    finally:
        finished.set()


def _fetch_wait_reason(holder: str) -> str:
    with contextlib.suppress(CliError, ValueError):
        ipam = fetch_report(TIMING.report_timeout).get("IPAM")
        for operation in (ipam and ipam["Waiting"]) or ():
            if operation["Ident"] == holder:
                return operation["Reason"]
    return "the router has not answered yet; see 'weave status ipam'"


def _build_ip_path(holder: str, cidr: str, **query: str) -> str:
    return build_path("ip", holder, *filter(None, cidr.split("/")), **query)
