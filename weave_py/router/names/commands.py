"""`weave dns-add, dns-remove, dns-lookup, dns-args`: manages and queries DNS records. Source: RFC 1035, section 4."""

import contextlib
import secrets
import socket
import time
from collections.abc import Sequence
from ipaddress import ip_address

from weave_py.router.bridge.find import find_bridge
from weave_py.router.containers.commands import (
    encode_names,
    explain_ignored_name,
    identify_container,
    qualify_name,
    register_name,
    resolve_holder,
    run_as_root,
)
from weave_py.router.containers.lease_requests import delete_names
from weave_py.shared.console.address_arguments import is_plain_address
from weave_py.shared.console.client import (
    CliError,
    NoRouterError,
    NotServedError,
    SynopsisError,
    build_path,
    call_router,
)
from weave_py.shared.console.families import fetch_families
from weave_py.shared.console.terminal import print_hint, print_result
from weave_py.shared.console.timing import TIMING

# The limit for all attempts of a DNS query; also for the DNS server's address, which follows the first container's.
_DNS_TIMEOUT_S = 5.0
# The owner of records that belong to no container.
_EXTERNAL_ID = "weave:extern"
# The exit code of dig if no server answers.
_EXIT_NO_ANSWER = 9
_A, _AAAA = 1, 28
# The largest response that a query asks to receive over UDP (RFC 6891).
_EDNS_PAYLOAD_BYTES = 1232
_QUERY_ATTEMPTS = 3


def _split_operands(operands: Sequence[str], fqdn: str) -> tuple[list[str], str]:
    """Split `[<ip> ...] <target>`, or `<ip> ...` with `-h <fqdn>`, into addresses and target (empty: none)."""
    addresses = list(operands)
    target = addresses.pop() if addresses and not is_plain_address(addresses[-1]) else None
    for address in addresses:
        if not is_plain_address(address):
            raise SynopsisError(f"{address!r} is not an IP address")
    if target == "*":
        # The API would take it for all containers.
        raise SynopsisError("'*' is not a target: give one container")
    if not target and not (addresses and fqdn):
        raise SynopsisError("missing argument <target>, or <ip> with -h <fqdn>")
    return addresses, target or ""


def _check_name(fqdn: str) -> None:
    if reason := explain_ignored_name(fqdn):
        raise CliError(reason)


def add_records(*operands: str, fqdn: str = "") -> int:
    addresses, target = _split_operands(operands, fqdn)
    if fqdn := qualify_name(fqdn):
        _check_name(fqdn)
    if not target:
        register_name(_EXTERNAL_ID, fqdn, addresses, check_alive=False)
        return 0
    from weave_py.router.containers.etc_hosts import read_fqdn

    holder = resolve_holder(target)
    addresses = addresses or _list_addresses(identify_container(target))
    if not addresses:
        raise CliError(f"{target} has no address on the bridge: attach it, or give addresses")
    if not fqdn:
        if not (fqdn := run_as_root(lambda: read_fqdn(target))):
            raise CliError(f"{target} has no host name with a domain: give one with -h")
        _check_name(fqdn)
    register_name(holder, fqdn, addresses, check_alive=True)
    return 0


def remove_records(*operands: str, fqdn: str = "") -> int:
    addresses, target = _split_operands(operands, fqdn)
    query = {"fqdn": qualify_name(fqdn)} if fqdn else {}
    if not target:
        delete_names(_EXTERNAL_ID, addresses, **query)
        return 0
    try:
        identify_container(target)
    except CliError:
        # The container has exited. Its records are registered under the given ID.
        holder = target
    else:
        holder = resolve_holder(target)
    if addresses:
        delete_names(holder, addresses, **query)
    else:
        with contextlib.suppress(NotServedError):
            call_router("DELETE", build_path("name", holder, **query))
    return 0


def _list_addresses(container_id: str) -> list[str]:
    from weave_py.router.bridge.ports.discovery import scan_bridge

    containers = run_as_root(lambda: scan_bridge(find_bridge()))
    interfaces = (entry for entry in containers if entry.container_id == container_id)
    return [cidr.partition("/")[0] for entry in interfaces for cidr in entry.cidrs]


def await_dns_address(path: str = "/dns-address") -> str:
    """Return the address of the router's DNS server, which gets one shortly after the ring exists. Raises CliError."""
    deadline = time.monotonic() + _DNS_TIMEOUT_S
    while True:
        try:
            return call_router("GET", path).strip()
        except CliError as error:
            if isinstance(error, NoRouterError | NotServedError) or time.monotonic() > deadline:
                raise
        time.sleep(TIMING.start_poll_interval)


def show_docker_flags(*docker_arguments: str, hostname: str = "") -> int:
    """Run `weave dns-args`. The flags are the same for any arguments of `docker run`."""
    with contextlib.suppress(NotServedError):
        domain = call_router("GET", "/domain").strip()
        try:
            server = call_router("GET", "/dns-address").strip()
        except CliError:
            # The server needs an address from the ring, which the container that gets these flags would create anyway.
            with contextlib.suppress(CliError):
                call_router("GET", "/ring", timeout=_DNS_TIMEOUT_S)
            server = await_dns_address()
        if ip_address(server).is_unspecified:
            has_family = ":" in server or 4 in fetch_families().order
            remedy = "run 'weave expose'" if has_family else "launch with --dns-listen-address [::]:53"
            raise CliError(f"DNS listens on {server}, but containers reach no address of this host: {remedy}")
        print(f"--dns={server} --dns-search={domain}", end="")
    return 0


def resolve_name(name: str, *, as_json: bool = False) -> int:
    """Run `weave dns-lookup`."""
    try:
        domain, server = call_router("GET", "/domain").strip(), await_dns_address("/dns-address-port")
    except NotServedError as error:
        raise CliError("DNS is off: the router was started with --no-dns") from error
    fqdn = _qualify_name(name, domain)
    addresses = next(filter(None, (_query_families(server, qname) for qname in _encode_spellings(fqdn))), [])
    if not addresses:
        print_hint(f"{fqdn} has no address; 'weave status dns' lists the records")
    return print_result("".join(f"{address}\n" for address in addresses), addresses, as_json)


def _qualify_name(name: str, domain: str) -> str:
    """Append the domain, unless the name is in the domain already or ends with a dot."""
    bare_domain = domain.rstrip(".")
    is_qualified = f".{name.lower()}".endswith((".", f".{bare_domain.lower()}"))
    return name.rstrip(".") if is_qualified else f"{name}.{bare_domain}"


def _encode_spellings(name: str) -> list[bytes]:
    """Encode a name in UTF-8, as the mesh registers it, and in IDNA (RFC 3490) if that differs. Raises CliError."""
    try:
        return encode_names(name, name.encode("idna").decode())
    except UnicodeError:
        return encode_names(name)


def _query_families(server: str, qname: bytes) -> list[str]:
    addresses = _query_addresses(server, qname, _A)
    # Even in a mesh without IPv6, a name may have only AAAA records.
    if not addresses or fetch_families().prefix is not None:
        addresses += _query_addresses(server, qname, _AAAA)
    return addresses


def _query_addresses(server: str, qname: bytes, record_type: int) -> list[str]:
    """Query the A or AAAA records of a name. Raises CliError if the server does not answer."""
    host, _, port = server.rpartition(":")
    query = _build_query(qname, record_type)
    # A server that listens on all addresses is queried on loopback.
    target = ("127.0.0.1" if host == "0.0.0.0" else host.strip("[]"), int(port))
    family = socket.AF_INET6 if ":" in target[0] else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as sock:
        sock.settimeout(_DNS_TIMEOUT_S / _QUERY_ATTEMPTS)
        for _ in range(_QUERY_ATTEMPTS):
            try:
                sock.connect(target)
                sock.send(query)
                response = sock.recv(65535)
            except OSError:
                continue
            if response[:2] == query[:2]:
                return _parse_addresses(_query_over_tcp(target, query) if _is_truncated(response) else response)
    raise CliError(f"the DNS server at {server} does not answer", _EXIT_NO_ANSWER)


def _build_query(qname: bytes, record_type: int) -> bytes:
    # Imported late: other commands start faster without it.
    import dnslib

    from dns.message import split_labels

    question = dnslib.DNSQuestion(dnslib.DNSLabel(split_labels(qname)), record_type)
    header = dnslib.DNSHeader(id=secrets.randbits(16), rd=1)
    return bytes(dnslib.DNSRecord(header, q=question, ar=[dnslib.EDNS0(udp_len=_EDNS_PAYLOAD_BYTES)]).pack())


def _is_truncated(response: bytes) -> bool:
    """Read only the header, since a truncated response may end within a record."""
    import dnslib

    with contextlib.suppress(dnslib.DNSError):
        return bool(dnslib.DNSHeader.parse(dnslib.DNSBuffer(response)).tc)
    return False


def _query_over_tcp(target: tuple[str, int], query: bytes) -> bytes:
    """Repeat a query over TCP, because the response did not fit in a datagram. Raises CliError."""
    try:
        with socket.create_connection(target, timeout=_DNS_TIMEOUT_S) as sock, sock.makefile("rb") as stream:
            sock.sendall(len(query).to_bytes(2, "big") + query)
            return stream.read(int.from_bytes(stream.read(2), "big"))
    except OSError as error:
        raise CliError(f"the DNS server does not answer over TCP: {error}", _EXIT_NO_ANSWER) from error


def _parse_addresses(message: bytes) -> list[str]:
    """The addresses in a response. Raises CliError if it is malformed."""
    import dnslib

    try:
        records = dnslib.DNSRecord.parse(message).rr
    except dnslib.DNSError:
        raise CliError("the DNS server sent a malformed response", _EXIT_NO_ANSWER) from None
    return [str(ip_address(bytes(rr.rdata.data))) for rr in records if rr.rtype in (_A, _AAAA) and rr.rdata]
