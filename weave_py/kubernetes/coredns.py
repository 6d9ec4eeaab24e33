"""`weave-kube coredns` and `weave-kube corefile`: make the mesh's names resolvable through the cluster's CoreDNS.

The first changes the cluster: the Service of the routers' name servers, and the block that forwards to it. The second
changes only the block, as a filter, for a caller that has its own access to the cluster.
"""

import asyncio
import contextlib
import logging
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from ipaddress import ip_address

from weave_py.arguments.parser import Option, UsageError
from weave_py.config.flags import Flags
from weave_py.kube.client import KubeClient
from weave_py.kube.resource import CONFIG_MAPS, SERVICES, Object
from weave_py.kubernetes.corefile import Corefile, CorefileError, Edit, choose_service
from weave_py.kubernetes.names import is_host_name
from weave_py.kubernetes.registry import NAMESPACE
from weave_py.kubernetes.subcommand import find_object, parse_subcommand, run_with_retries
from weave_py.log import configure_logging

_SERVICE = "weave-dns"
_SERVICE_SPEC = {
    "selector": {"name": "weave-net"},
    "ports": [
        {"name": "dns", "protocol": "UDP", "port": 53, "targetPort": 6785},
        {"name": "dns-tcp", "protocol": "TCP", "port": 53, "targetPort": 6785},
    ],
}
_SERVICE_LABELS = {"name": "weave-net"}
# Not the labels by which uninstallation deletes objects: others may add their files to this ConfigMap.
_CUSTOM_MAP_LABELS = {"app.kubernetes.io/managed-by": "weave-kube"}
_COREFILE_KEY = "Corefile"
_CUSTOM_MAP, _CUSTOM_KEY = "coredns-custom", "weave.server"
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
        remedy = f"put the block into the key {_CUSTOM_KEY} of the ConfigMap {_CUSTOM_MAP}"
        print(f"the platform manages this Corefile: {remedy}", file=sys.stderr)
        return _EXIT_MANAGED
    edit = corefile.add_block(domain, address) if operands[0] == "add" else corefile.remove_block(domain, address)
    sys.stdout.buffer.write(edit.text.encode(errors="surrogateescape"))
    for note in edit.notes:
        print(note, file=sys.stderr)
    return 0


def run_coredns(arguments: Sequence[str]) -> int:
    """Change the cluster. Raises UsageError, CorefileError, KubeError."""
    usage, purpose = "add | remove", f"add or remove the Service {_SERVICE} and its block in CoreDNS"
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
        raise UsageError(f"expected the cluster IP of the Service {_SERVICE}, got {text!r}") from None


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
        if main is None or _COREFILE_KEY not in _get_files(main):
            raise CorefileError(
                f"there is no ConfigMap {NAMESPACE}/{self._config_map} with a {_COREFILE_KEY}: "
                f"name CoreDNS' ConfigMap with {_CONFIG_MAP.name} (in the chart, dns.configMap), or {remedy}"
            )
        corefile = _parse_file(main, _COREFILE_KEY)
        add_block = partial(Corefile.add_block, domain=self._domain, address=address, importer=corefile)
        if not corefile.imports_custom_servers or corefile.serves(self._domain):
            if await self._edit_file(client, main, _COREFILE_KEY, add_block) and _is_reconciled(main):
                self._log.warning("The platform may undo changes of this ConfigMap: in its settings, %s", remedy)
            return
        custom = await find_object(client, CONFIG_MAPS, _CUSTOM_MAP, NAMESPACE)
        custom = custom or _build_object(_CUSTOM_MAP, _CUSTOM_MAP_LABELS)
        servers = (key for key in _get_files(custom) if key.endswith(".server"))
        key = next((key for key in servers if _parse_file(custom, key).serves(self._domain)), _CUSTOM_KEY)
        await self._edit_file(client, custom, key, add_block)

    async def remove(self, client: KubeClient) -> None:
        """Remove the block, then delete the Service, whose address identifies a block without our comment."""
        service = await find_object(client, SERVICES, self._service, NAMESPACE)
        address = service["spec"].get("clusterIP", "") if service else ""
        main = await find_object(client, CONFIG_MAPS, self._config_map, NAMESPACE) if self._config_map else None
        if main is not None and _COREFILE_KEY in _get_files(main):
            try:
                await self._remove_blocks(client, main, address)
            except CorefileError as error:
                # A file that we cannot parse must not prevent an uninstallation.
                self._log.warning("%s; a block for %s was not removed", error, self._domain)
        # The Service of the gateways belongs to the chart.
        if service is not None and self._service == _SERVICE:
            await client.delete(SERVICES, self._service, NAMESPACE)
            self._log.info("Deleted the Service %s/%s", NAMESPACE, self._service)

    async def _remove_blocks(self, client: KubeClient, main: Object, address: str) -> None:
        corefile = _parse_file(main, _COREFILE_KEY)
        remove_block = partial(Corefile.remove_block, domain=self._domain, address=address, importer=corefile)
        await self._edit_file(client, main, _COREFILE_KEY, remove_block)
        if corefile.imports_custom_servers and (
            custom := await find_object(client, CONFIG_MAPS, _CUSTOM_MAP, NAMESPACE)
        ):
            for key in [key for key in _get_files(custom) if key.endswith(".server")]:
                custom = await self._edit_file(client, custom, key, remove_block) or custom

    async def _ensure_service(self, client: KubeClient) -> str:
        """Create the Service unless it exists, and return its address."""
        service = await find_object(client, SERVICES, self._service, NAMESPACE)
        if service is None:
            document = _build_object(self._service, _SERVICE_LABELS) | {"spec": _SERVICE_SPEC}
            service = await client.create(SERVICES, document, NAMESPACE)
            self._log.info("Created the Service %s/%s", NAMESPACE, self._service)
        try:
            return str(ip_address(service["spec"].get("clusterIP", "")))
        except ValueError:
            raise CorefileError(
                f"the Service {NAMESPACE}/{self._service} has no cluster IP: delete it and run this again"
            ) from None

    async def _edit_file(
        self, client: KubeClient, config_map: Object, key: str, change: Callable[[Corefile], Edit]
    ) -> Object | None:
        """Change one file of a ConfigMap, which is created if need be. Returns the ConfigMap if it was changed."""
        files, meta, stored = dict(_get_files(config_map)), config_map["metadata"], None
        with _name_file_in_errors(config_map, key):
            edit = change(Corefile(files.get(key, "")))
        if edit.text != files.get(key, ""):
            files[key] = edit.text
            if not edit.text and key != _COREFILE_KEY:
                del files[key]
            stored = config_map | {"data": files}
            if "resourceVersion" not in meta:
                stored = await client.create(CONFIG_MAPS, stored, NAMESPACE)
            else:
                stored = await client.update(CONFIG_MAPS, stored)
            if not files and not config_map.get("binaryData") and meta.get("labels") == _CUSTOM_MAP_LABELS:
                await client.delete(CONFIG_MAPS, meta["name"], NAMESPACE)
            self._log.info("Changed %s; CoreDNS reloads it within about two minutes", _describe_file(config_map, key))
        for note in edit.notes:
            self._log.warning("%s: %s", _describe_file(config_map, key), note)
        return stored


def _build_object(name: str, labels: dict[str, str]) -> Object:
    return {"metadata": {"name": name, "namespace": NAMESPACE, "labels": labels}}


def _get_files(config_map: Object) -> dict[str, str]:
    return config_map.get("data") or {}


def _describe_file(config_map: Object, key: str) -> str:
    return f"{key} of the ConfigMap {NAMESPACE}/{config_map['metadata']['name']}"


@contextlib.contextmanager
def _name_file_in_errors(config_map: Object, key: str) -> Iterator[None]:
    try:
        yield
    except CorefileError as error:
        raise CorefileError(f"{_describe_file(config_map, key)}: {error}") from None


def _parse_file(config_map: Object, key: str) -> Corefile:
    with _name_file_in_errors(config_map, key):
        return Corefile(_get_files(config_map)[key])


def _is_reconciled(config_map: Object) -> bool:
    """Whether the add-on manager, k3s or Helm will write this ConfigMap again."""
    labels = config_map["metadata"].get("labels") or {}
    return (
        labels.get("addonmanager.kubernetes.io/mode") == "Reconcile"
        or labels.get("app.kubernetes.io/managed-by") == "Helm"
        or "objectset.rio.cattle.io/hash" in labels
    )
