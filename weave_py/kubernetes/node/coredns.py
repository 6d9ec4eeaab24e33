"""`weave-kube coredns` and `weave-kube corefile`: make the mesh's names resolvable through the cluster's CoreDNS.

The first changes the cluster: the Service of the routers' name servers, and the block that forwards to it. The second
changes only the block, as a filter, for a caller that has its own access to the cluster.
"""

import asyncio
import logging
import sys
from collections.abc import Sequence
from ipaddress import ip_address

from weave_py.kubernetes.node.names import is_host_name
from weave_py.kubernetes.node.registry import NAMESPACE
from weave_py.kubernetes.node.subcommand import find_object, parse_subcommand, run_with_retries
from weave_py.kubernetes.plugin.corefile import Corefile, CorefileError, choose_service
from weave_py.kubernetes.plugin.stub_domain import (
    COREFILE_KEY,
    CUSTOM_KEY,
    CUSTOM_MAP,
    DNS_SERVICE,
    MapEdit,
    build_dns_service,
    get_files,
    plan_addition,
    plan_removal,
)
from weave_py.shared.arguments.parser import Option, UsageError
from weave_py.shared.config.flags import Flags
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.resource import CONFIG_MAPS, SERVICES
from weave_py.shared.log import configure_logging

_EXIT_MANAGED = 3
_DOMAIN = Option("--domain", "the routers' --dns-domain", "domain", str(Flags.dns_domain.default).rstrip("."))
_CONFIG_MAP = Option("--configmap", "CoreDNS' ConfigMap in kube-system; empty: only the Service", "name", "coredns")


def run_corefile(arguments: Sequence[str]) -> int:
    """Run the filter. Raises UsageError, CorefileError."""
    usage = "add <address> | remove [<address>]"
    purpose = "add or remove the block for WeaveDNS, from standard input to standard output"
    operands, values = parse_subcommand("corefile", usage, purpose, [_DOMAIN], arguments)
    domain = _parse_domain(values[_DOMAIN])
    if operands != ["remove"] and (len(operands) != 2 or operands[0] not in ("add", "remove")):
        raise UsageError(f"expected {usage}, got {' '.join(operands)!r}")
    address = _parse_address(operands[1]) if operands[1:] else ""
    corefile = Corefile(sys.stdin.buffer.read().decode(errors="surrogateescape"))
    if operands[0] == "add" and corefile.imports_custom_servers and not corefile.serves(domain):
        remedy = f"put the block into the key {CUSTOM_KEY} of the ConfigMap {CUSTOM_MAP}"
        print(f"the platform manages this Corefile: {remedy}", file=sys.stderr)
        return _EXIT_MANAGED
    edit = corefile.add_block(domain, address) if operands[0] == "add" else corefile.remove_block(domain, address)
    sys.stdout.buffer.write(edit.text.encode(errors="surrogateescape"))
    for note in edit.notes:
        print(note, file=sys.stderr)
    return 0


def run_coredns(arguments: Sequence[str]) -> int:
    """Change the cluster. Raises UsageError, CorefileError, KubeError."""
    usage, purpose = "add | remove", f"add or remove the Service {DNS_SERVICE} and its block in CoreDNS"
    operands, values = parse_subcommand("coredns", usage, purpose, [_DOMAIN, _CONFIG_MAP], arguments)
    if operands not in (["add"], ["remove"]):
        raise UsageError(f"expected {usage}, got {' '.join(operands)!r}")
    log = configure_logging("info")
    stub = StubDomain(_parse_domain(values[_DOMAIN]), values[_CONFIG_MAP], log)
    asyncio.run(run_with_retries(stub.add if operands == ["add"] else stub.remove, log))
    return 0


def _parse_domain(text: str) -> str:
    domain = text.lower().removesuffix(".")
    if not is_host_name(domain):
        raise UsageError(f"{_DOMAIN.name}: expected a domain such as {_DOMAIN.default_text}, got {text!r}")
    return domain


def _parse_address(text: str) -> str:
    try:
        # The zone of an IPv6 address may be any text.
        return str(ip_address(ip_address(text).packed))
    except ValueError:
        raise UsageError(f"expected the cluster IP of the Service {DNS_SERVICE}, got {text!r}") from None


class StubDomain:
    """The mesh's domain in the cluster's DNS. `add` and `remove` are idempotent, so they can be repeated on conflict.

    Both raise KubeError and CorefileError.
    """

    def __init__(self, domain: str, config_map: str, log: logging.Logger) -> None:
        self._domain = domain
        self._service = choose_service(domain)
        self._config_map = config_map
        self._log = log

    async def add(self, client: KubeClient) -> None:
        """Create the Service, then add the block."""
        address = await self._ensure_service(client)
        remedy = f"make the cluster's DNS forward {self._domain} to {address}"
        if not self._config_map:
            self._log.info("CoreDNS is left as it is: %s", remedy)
            return
        main = await find_object(client, CONFIG_MAPS, self._config_map, NAMESPACE)
        if main is None or COREFILE_KEY not in get_files(main):
            raise CorefileError(
                f"there is no ConfigMap {NAMESPACE}/{self._config_map} with a {COREFILE_KEY}: "
                f"name CoreDNS' ConfigMap with {_CONFIG_MAP.name} (in the chart, dns.configMap), or {remedy}"
            )
        custom = await find_object(client, CONFIG_MAPS, CUSTOM_MAP, NAMESPACE)
        await self._store(client, plan_addition(main, custom, self._domain, address))

    async def remove(self, client: KubeClient) -> None:
        """Remove the block, then delete the Service, whose address identifies a block without our comment."""
        service = await find_object(client, SERVICES, self._service, NAMESPACE)
        address = service["spec"].get("clusterIP", "") if service else ""
        main = await find_object(client, CONFIG_MAPS, self._config_map, NAMESPACE) if self._config_map else None
        if main is not None and COREFILE_KEY in get_files(main):
            custom = await find_object(client, CONFIG_MAPS, CUSTOM_MAP, NAMESPACE)
            try:
                for edit in plan_removal(main, custom, self._domain, address):
                    await self._store(client, edit)
            except CorefileError as error:
                # A file that we cannot parse must not prevent an uninstallation.
                self._log.warning("%s; a block for %s was not removed", error, self._domain)
        # The Service of the gateways belongs to the chart.
        if service is not None and self._service == DNS_SERVICE:
            await client.delete(SERVICES, self._service, NAMESPACE)
            self._log.info("Deleted the Service %s/%s", NAMESPACE, self._service)

    async def _ensure_service(self, client: KubeClient) -> str:
        """Create the Service unless it exists, and return its address."""
        service = await find_object(client, SERVICES, self._service, NAMESPACE)
        if service is None:
            service = await client.create(SERVICES, build_dns_service(self._service), NAMESPACE)
            self._log.info("Created the Service %s/%s", NAMESPACE, self._service)
        try:
            return str(ip_address(service["spec"].get("clusterIP", "")))
        except ValueError:
            raise CorefileError(
                f"the Service {NAMESPACE}/{self._service} has no cluster IP: delete it and run this again"
            ) from None

    async def _store(self, client: KubeClient, edit: MapEdit) -> None:
        if edit.is_change:
            config_map, name = edit.config_map | {"data": edit.files}, edit.config_map["metadata"]["name"]
            if edit.is_creation:
                await client.create(CONFIG_MAPS, config_map, NAMESPACE)
            else:
                await client.update(CONFIG_MAPS, config_map)
            if edit.empties_own_map:
                await client.delete(CONFIG_MAPS, name, NAMESPACE)
            self._log.info("Changed the ConfigMap %s/%s; CoreDNS reloads it within about two minutes", NAMESPACE, name)
        for note in edit.notes:
            self._log.warning("%s", note)
