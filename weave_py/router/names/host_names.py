"""Makes the host's AAAA records follow its IPv6 addresses, which change with the prefix and go without IPv6.

Without IPv6 such a name has an A record, and is stored as withdrawn. It gets its AAAA record back with IPv6, unless the
A record has been removed meanwhile.
"""

import asyncio
import json
from collections.abc import Iterable
from ipaddress import IPv4Interface, IPv6Address

from dns.service import NameService
from weave_py.router.bridge.ports.owners import EXPOSED
from weave_py.shared.ipam.inet6 import Families, extract_ipv4
from weave_py.shared.store.store import Store

_WITHDRAWN_KEY = "withdrawn names"


async def renumber_host_names(
    names: NameService, store: Store, exposed: Iterable[IPv4Interface], families: Families
) -> None:
    """Raises StoreError."""
    stored = await asyncio.to_thread(store.flag, _WITHDRAWN_KEY)
    withdrawn = set(map(tuple, json.loads(stored or "[]")))
    derived = {str(cidr.ip): str((families.derive_ipv6(cidr) or cidr).ip) for cidr in exposed}
    records = {(hostname, address) for hostname, holder, address in names.own_names() if holder == EXPOSED}
    # The IPv4 address that each record stands for.
    moving = {(hostname, ip): str(extract_ipv4(IPv6Address(ip))) for hostname, ip in records if ":" in ip}
    moving |= {(hostname, ip): ip for hostname, ip in records & withdrawn}
    moving = {record: ipv4 for record, ipv4 in moving.items() if ipv4 in derived}

    if families.prefix is None and (current := {(name, ipv4) for (name, _), ipv4 in moving.items()}) != withdrawn:
        await asyncio.to_thread(store.set_flag, _WITHDRAWN_KEY, json.dumps(sorted(current)))
    for (hostname, address), ipv4 in moving.items():
        if address != derived[ipv4]:
            names.add(hostname, EXPOSED, derived[ipv4])
            if address != ipv4 or 4 not in families.order:
                names.delete(hostname=hostname, container=EXPOSED, address=address)
    if families.prefix is not None and withdrawn and await names.flush_journal() is None:
        await asyncio.to_thread(store.remove_flag, _WITHDRAWN_KEY)
