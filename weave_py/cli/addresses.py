"""`weave attach, detach, expose, hide, ps`: changes interfaces on this host, with addresses from the router.

An address that the user chose (`ip:`) needs no router. If one runs, the address is claimed, so that it is given to no
other container.
"""

import contextlib
import json
import os
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from ipaddress import IPv4Interface
from typing import TYPE_CHECKING, TypeVar

from weave_py.cli import families, terminal
from weave_py.cli.arguments import (
    Wanted,
    is_address,
    refuse_options,
    say,
    say_addresses,
    take_flag,
    take_value,
    take_values,
    wanted,
)
from weave_py.cli.client import AbsentError, CliError, NotServedError, UsageError, api_path, call

if TYPE_CHECKING:
    from weave_py.host.containers.discovery import Attached

BRIDGE = "weave"
EXPOSED = "weave:expose"
_SAY_AFTER_S = 3.0
_SHORT_ID_DIGITS = 12
_DIGITS = set("0123456789abcdef")
_ID_DIGITS = 64
T = TypeVar("T")


def on_host(work: Callable[[], T]) -> T:
    """Change this host's network. Raises CliError."""
    from linux.errors import HostError

    if os.geteuid() != 0:
        raise CliError("this command changes network interfaces: run it as root")
    try:
        return work()
    except HostError as error:
        raise CliError(str(error)) from error


def identity(target: str) -> str:
    """The router's identifier for a container. Raises CliError."""
    from weave_py.host.containers.discovery import ident_of

    return on_host(lambda: ident_of(target))


# --- addresses of the router ---


@contextlib.contextmanager
def _saying_why_it_waits(ident: str) -> Iterator[None]:
    """If the request takes long, print why it waits, and again whenever the reason changes."""
    over = threading.Event()

    def speak() -> None:
        said = ""
        while not over.wait(_SAY_AFTER_S):
            reason = _reason(ident)
            if reason != said and not over.is_set():
                print(f"waiting for an address: {reason}", file=sys.stderr, flush=True)
            said = reason

    thread = threading.Thread(target=speak, daemon=True)
    thread.start()
    try:
        yield
    finally:
        over.set()


def _reason(ident: str) -> str:
    """The router's reason for a waiting request."""
    with contextlib.suppress(CliError, ValueError):
        waiting = json.loads(call("GET", "/report", accept="application/json", timeout=5.0))["IPAM"]["Waiting"]
        for operation in waiting or ():
            if operation["Ident"] == ident:
                return str(operation["Reason"])
    return "the router has not answered yet; 'weave status ipam' says more"


def owned(ident: str) -> list[str]:
    """The addresses of an identifier, `ip/prefix`; none if the router allocates none. Raises CliError."""
    with contextlib.suppress(NotServedError):
        return call("GET", api_path("ip", ident)).split()
    return []


def obtain(ident: str, wishes: Sequence[Wanted], *, check_alive: bool) -> list[str]:
    """Allocate or claim addresses in order; returns them as `ip/prefix`.

    Raises CliError, after freeing the new ones.
    """
    query = {"check-alive": "true"} if check_alive else {}
    before: list[str] | None = None
    with contextlib.suppress(AbsentError):
        before = owned(ident)
    got: list[str] = []
    try:
        for wish in wishes:
            if wish.address is not None:
                # Without a router that allocates, the address cannot be given to another container.
                with contextlib.suppress(NotServedError, AbsentError), _saying_why_it_waits(ident):
                    call("PUT", api_path("ip", ident, str(wish.address), **query), timeout=None)
                got.append(str(wish.address))
            else:
                got.append(_allocate(ident, wish.subnet, query))
    except BaseException:
        give_back(ident, [cidr for cidr in got if before is not None and cidr not in before])
        raise
    return list(dict.fromkeys(got))


def _allocate(ident: str, subnet: str, query: dict[str, str]) -> str:
    try:
        with _saying_why_it_waits(ident):
            return call("POST", api_path("ip", ident, *filter(None, [subnet]), **query), timeout=None).strip()
    except NotServedError as error:
        raise CliError("IP address allocation must be enabled to use 'net:'") from error


def lookup(ident: str, wishes: Sequence[Wanted]) -> list[str]:
    """The addresses that the user means: those of an identifier in the given subnets, and the given ones."""
    found: list[str] = []
    for wish in wishes:
        if wish.address is not None:
            found.append(str(wish.address))
        else:
            with contextlib.suppress(NotServedError):
                found += call("GET", api_path("ip", ident, *filter(None, [wish.subnet]))).split()
    return list(dict.fromkeys(found))


def give_back(ident: str, cidrs: Sequence[str]) -> None:
    """Free addresses of an identifier. No error for addresses that it does not hold, or without a router."""
    for cidr in cidrs:
        with contextlib.suppress(CliError):
            call("DELETE", api_path("ip", ident, cidr.partition("/")[0]))


def put_name(ident: str, fqdn: str, cidrs: Sequence[str], *, check_alive: bool) -> None:
    """Register a name for addresses; no error if the name service is off. Raises CliError."""
    query = {"fqdn": fqdn, **({"check-alive": "true"} if check_alive else {})}
    for cidr in cidrs:
        with contextlib.suppress(NotServedError):
            call("PUT", api_path("name", ident, cidr.partition("/")[0], **query))


def delete_names(ident: str, cidrs: Sequence[str], **query: str) -> None:
    """Remove the names of addresses. Raises CliError."""
    for cidr in cidrs:
        with contextlib.suppress(NotServedError):
            call("DELETE", api_path("name", ident, cidr.partition("/")[0], **query))


# --- containers ---


def _split(words: Sequence[str]) -> tuple[list[Wanted], str]:
    """Separate the addresses from the container."""
    refuse_options(words)
    if not words or is_address(words[-1]) or not all(map(is_address, words[:-1])):
        bad = next((word for word in words[:-1] if not is_address(word)), "")
        raise UsageError(f"{bad!r} is no address" if bad else "")
    return [wanted(word) for word in words[:-1]], words[-1]


def attach(arguments: list[str]) -> int:
    """`weave attach`."""
    words = list(arguments)
    as_json = take_flag(words, "--json")
    without_dns, no_route = take_flag(words, "--without-dns"), take_flag(words, "--no-multicast-route")
    rewrite, hosts = take_flag(words, "--rewrite-hosts"), take_values(words, "--add-host")
    past, any_source = take_flag(words, "--bypass"), take_flag(words, "--any-source")
    wishes, target = _split(words)
    if any_source and _let_off(target):
        return 0
    from weave_py.host.bridge import bypass
    from weave_py.host.containers import attach as veth
    from weave_py.host.containers import etc_hosts as hosts_file

    ident = identity(target)
    entries = on_host(lambda: [hosts_file.entry(text) for text in hosts])
    before: Sequence[str] = ()
    with contextlib.suppress(AbsentError):
        before = owned(ident)
    cidrs = obtain(ident, families.of_ring(wishes) or [Wanted()], check_alive=True)
    try:
        addresses = families.interfaces(cidrs, families.families())
        hairpin = os.environ.get("HAIRPIN_MODE", "true") != "false"
        alias = bypass.MARK if past else ""
        on_host(lambda: veth.attach(target, addresses, multicast_route=not no_route, hairpin=hairpin, alias=alias))
    except BaseException:
        give_back(ident, [cidr for cidr in cidrs if cidr not in before])
        raise
    if past:
        _pass_by()
    fqdn = on_host(lambda: hosts_file.full_name(target))
    if rewrite or entries:
        on_host(lambda: hosts_file.rewrite(target, fqdn, [str(each.ip) for each in addresses], entries))
    if fqdn and not without_dns:
        with contextlib.suppress(AbsentError):
            put_name(ident, fqdn, list(map(str, addresses)), check_alive=True)
    return say_addresses(list(map(str, addresses)), as_json)


def _let_off(target: str) -> bool:
    """Permit a pod, which has a network already, to send from any address. Returns False if it is no pod."""
    from weave_py.cli import anti_spoofing as guards

    try:
        return on_host(lambda: guards.let_off(target))
    except OSError as error:
        raise CliError(f"unable to let {target} send from any address: {error.strerror}") from error


def _pass_by() -> None:
    """Ask the router to let the container bypass the bridge. A refusal is printed and has no other effect."""
    try:
        call("POST", "/bypass")
    except CliError as error:
        print(f"weave: the container does not bypass the bridge: {error}", file=sys.stderr)


def detach(arguments: list[str]) -> int:
    """`weave detach`."""
    words = list(arguments)
    as_json = take_flag(words, "--json")
    wishes, target = _split(words)
    from weave_py.host.containers.attach import detach as unplug

    ident = identity(target)
    # Only a subnet needs the router, which knows the addresses given from it.
    cidrs = lookup(ident, families.of_ring(wishes))
    if wishes and not cidrs:
        return say_addresses([], as_json)
    known = families.families()
    leaving = list(on_host(lambda: unplug(target, families.interfaces(cidrs, known) or None)))
    with contextlib.suppress(AbsentError):
        # An address may still be owned although it was removed from the interface by hand.
        held = cidrs or owned(ident)
        leaving = list(dict.fromkeys([*leaving, *map(str, families.interfaces(held, known))]))
        delete_names(ident, leaving)
        give_back(ident, families.ring_cidrs(leaving, known))
    return say_addresses(leaving, as_json)


def ps(arguments: list[str]) -> int:
    """`weave ps`."""
    words = list(arguments)
    as_json = take_flag(words, "--json")
    refuse_options(words)
    from mesh.base.text import legible
    from weave_py.host.containers.discovery import scan

    found = on_host(lambda: scan(BRIDGE))
    chosen = found if not words else [one for word in words for one in _named(found, word)]
    if sys.stdout.isatty() and not as_json:
        if chosen:
            rows = [(_short(one.ident), one.mac, " ".join(one.cidrs)) for one in chosen]
            terminal.table(("CONTAINER", "MAC", "ADDRESSES"), rows)
        else:
            terminal.hint(f"no containers on bridge {BRIDGE}; 'weave attach <target>' connects one")
        return 0
    text = "".join(f"{' '.join((_short(one.ident), one.mac, *one.cidrs))}\n" for one in chosen)
    document = [
        {
            "Container": one.ident,
            "Namespace": legible(one.namespace),
            "Interface": legible(one.interface),
            "Port": legible(one.port),
            "MAC": one.mac,
            "Addresses": list(one.cidrs),
        }
        for one in chosen
    ]
    return say(text, document, as_json)


def _named(found: "Sequence[Attached]", word: str) -> "list[Attached]":
    """Find a container by identifier, by the first digits of its id, or as a target. Raises CliError.

    It is there once for each network of Docker's.
    """
    fits = [one for one in found if one.ident == word] or [
        one for one in found if _is_id(one.ident) and one.ident.startswith(word)
    ]
    if not fits:
        ident = identity(word)
        fits = [one for one in found if one.ident == ident]
    if not fits:
        raise CliError(f"{word} is not on the bridge")
    if len({one.ident for one in fits}) > 1:
        raise CliError(f"{word} is more than one container: give more digits")
    return fits


def _is_id(ident: str) -> bool:
    return len(ident) == _ID_DIGITS and set(ident) <= _DIGITS


def _short(ident: str) -> str:
    """The short form of a container's id; other identifiers are shown whole."""
    return ident[:_SHORT_ID_DIGITS] if _is_id(ident) else ident


# --- this host ---


def expose(arguments: list[str]) -> int:
    """`weave expose`."""
    words = list(arguments)
    as_json, plain = take_flag(words, "--json"), take_flag(words, "--without-masquerade")
    fqdn = take_value(words, "-h")
    wishes = families.of_ring(_host_addresses(words))
    _refuse_others(wishes)
    cidrs = obtain(EXPOSED, wishes, check_alive=False)
    for cidr in cidrs:
        call("POST", api_path("expose", cidr), [("skipNAT", "true")] if plain else ())
    both = list(map(str, families.interfaces(cidrs, families.families())))
    if fqdn:
        put_name(EXPOSED, fqdn, both, check_alive=False)
    return say_addresses(both, as_json)


def hide(arguments: list[str]) -> int:
    """`weave hide`."""
    words = list(arguments)
    as_json = take_flag(words, "--json")
    cidrs = []
    known = families.families()
    wishes = families.of_ring(_host_addresses(words))
    _refuse_others(wishes)
    for cidr in lookup(EXPOSED, wishes):
        try:
            stays = call("DELETE", api_path("expose", cidr))
        except NotServedError:
            # This address is on the bridge only to serve names.
            continue
        both = list(map(str, families.interfaces([cidr], known)))
        cidrs += both
        delete_names(EXPOSED, both)
        # The router tells if it needs the address itself, to serve names.
        if not stays:
            give_back(EXPOSED, [cidr])
    return say_addresses(cidrs, as_json)


def _host_addresses(words: Sequence[str]) -> list[Wanted]:
    refuse_options(words)
    for word in words:
        if not is_address(word):
            raise UsageError(f"{word!r} is no address")
    return [wanted(word) for word in words] or [Wanted()]


def _refuse_others(wishes: Sequence[Wanted]) -> None:
    for wish in wishes:
        if wish.address is not None and not isinstance(wish.address, IPv4Interface):
            raise CliError(f"{wish.address} is no IPv4 address: a host is exposed under IPv4")
