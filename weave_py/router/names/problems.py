"""What can be wrong with the DNS service. Sans-IO."""

from collections.abc import Iterator
from ipaddress import ip_address, ip_interface

from dns.interfaces import HOST_CONTAINER, STATIC_CONTAINER
from dns.resolv_conf import parse_servers
from dns.settings import LISTEN_REMEDY
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.finding import Finding, Severity, pluralize
from weave_py.shared.runtime.problems import ProblemType

NO_DNS_UPSTREAM = ProblemType(
    "no-dns-upstream",
    "names",
    Severity.WARNING,
    "there is no upstream name server: containers resolve only names of the overlay",
    "launch with --dns-upstream, or with a --resolv-conf FILE that lists a server that does not ask this router",
)
DNS_UPSTREAM_UNEXPOSED = ProblemType(
    "dns-upstream-unexposed",
    "names",
    Severity.WARNING,
    "responses of the upstream name server {subject} are dropped: this host is not exposed in {subnet}",
    "run 'weave expose', or launch with another --dns-upstream",
)
DNS_UPSTREAM_SILENT = ProblemType(
    "dns-upstream-silent",
    "names",
    Severity.WARNING,
    "the upstream name server {subject} does not answer",
    "check that this host reaches it, or launch with another --dns-upstream",
)
DNS_ADDRESS_MISSING = ProblemType(
    "dns-address-missing",
    "names",
    Severity.ERROR,
    "the DNS server listens on {subject}, but this host no longer has that address",
    "restore the address unless another host has got it, or launch with another --dns-listen-address",
)
DNS_NOT_STARTED = ProblemType(
    "dns-not-started",
    "names",
    Severity.ERROR,
    "{what}",
    f"{LISTEN_REMEDY}; 'ss -lntup' shows it",
    summary="the DNS server cannot listen",
)
DNS_CLIENTS_REFUSED = ProblemType(
    "dns-clients-refused",
    "names",
    Severity.WARNING,
    "DNS queries from {clients} were refused: they are outside the container networks",
    "to allow them, launch with --dns-clients NETWORK; otherwise block port 53 for these clients",
)
DNS_RECORDS_REFUSED = ProblemType(
    "dns-records-refused",
    "names",
    Severity.WARNING,
    "refused {records} of peers: there are too many, or they are not valid text",
    "'weave status dns' shows which host registers them",
)
DNS_NAME_RESERVED = ProblemType(
    "dns-name-reserved",
    "names",
    Severity.WARNING,
    "{name} is the name of a host, so it does not lead to {owner} ({address}) on {origin}",
    "give that another name, or run 'weave rename {label} NAME' on the host that invited {label}",
)
DNS_RATE_LIMIT = ProblemType(
    "dns-rate-limit",
    "names",
    Severity.WARNING,
    "{clients} exceeded the rate limit for DNS queries",
    "check what runs there: it may query in a loop, or need its own cache",
)


def find_missing_upstream(host: CheckedHost) -> Iterator[Finding]:
    """Report that DNS has no upstream server for names outside the domain."""
    dns = host.sections.get("DNS")
    if dns is None or dns.get("Error"):
        # A DNS service that did not start has not read its upstream servers.
        return
    usable = set(dns["Upstream"] or ()).difference(dns.get("UpstreamLoops") or ())
    # On any other port, the client is a DNS server rather than containers, and it resolves other names itself.
    if not usable and str(dns.get("Address") or ":53").endswith(":53"):
        yield NO_DNS_UPSTREAM.describe()


def find_unexposed_upstream(host: CheckedHost) -> Iterator[Finding]:
    """Report an upstream server that is a container in the subnet from which this host accepts only queries."""
    dns, exposure = host.sections.get("DNS"), host.sections.get("Exposure")
    if dns is None or exposure is None or not exposure.get("NamesAddress"):
        return
    own = ip_interface(exposure["NamesAddress"])
    exposed = [ip_interface(row["Address"]).network for row in exposure["Addresses"]]
    for server in parse_servers(dns["Upstream"] or ()):
        ip = ip_address(server.host)
        if ip in own.network and ip != own.ip and not any(ip in network for network in exposed):
            yield DNS_UPSTREAM_UNEXPOSED.describe(str(server), subnet=own.network)


def find_dns_problems(host: CheckedHost) -> Iterator[Finding]:
    """Report a missing socket, address or upstream, refused clients, unserved records, and exceeded rate limits."""
    dns = host.sections.get("DNS")
    if dns is None:
        return
    if problem := dns.get("Error"):
        yield DNS_NOT_STARTED.describe(what=problem.removesuffix(f"; {LISTEN_REMEDY}"))
    if dns.get("AddressMissing"):
        yield DNS_ADDRESS_MISSING.describe(dns["Address"])
    yield from map(DNS_UPSTREAM_SILENT.describe, dns.get("SilentUpstream", ()))
    if clients := dns.get("RefusedClients"):
        yield DNS_CLIENTS_REFUSED.describe(clients=", ".join(clients))
    if refused := dns.get("Counts", {}).get("names-refused"):
        yield DNS_RECORDS_REFUSED.describe(records=pluralize(refused, "DNS record"))
    nicknames = {peer["Name"]: peer["NickName"] for peer in host.sections.get("Router", {}).get("Peers") or ()}
    for entry in dns.get("HiddenEntries", ()):
        name, container = entry["Hostname"].rstrip(".").lower(), entry["ContainerID"]
        owners = {HOST_CONTAINER: "the exposed address", STATIC_CONTAINER: "the record of 'weave dns-add'"}
        yield DNS_NAME_RESERVED.describe(
            f"{name} {entry['Address']}",
            name=name,
            label=name.partition(".")[0],
            owner=owners.get(container, f"the container {container}"),
            address=entry["Address"],
            origin=nicknames.get(entry["Origin"]) or entry["Origin"],
        )
    if clients := dns.get("LimitedClients"):
        yield DNS_RATE_LIMIT.describe(clients=", ".join(clients))
