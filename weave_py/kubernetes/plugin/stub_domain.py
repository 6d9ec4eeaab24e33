"""Decides which file of which ConfigMap holds our block for CoreDNS, and what changes there. Sans-IO.

k3s and AKS undo changes of their Corefile, but import the files `*.server` of the ConfigMap coredns-custom. Both the
plugin and the chart's hooks store the edits that this module plans. Its functions raise CorefileError.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from weave_py.kubernetes.plugin.corefile import Corefile, CorefileError, Edit
from weave_py.kubernetes.plugin.objects import LABELS, NAMESPACE, Object, get_field

DNS_SERVICE = "weave-dns"
COREFILE_KEY = "Corefile"
CUSTOM_MAP, CUSTOM_KEY = "coredns-custom", "weave.server"
# Uninstallation must not select this ConfigMap by its labels, since others may add their files to it.
_CUSTOM_MAP_LABELS = {"app.kubernetes.io/managed-by": "weave-kube"}


class MapEdit(NamedTuple):
    """The new files of a ConfigMap, and what is left for the administrator to do."""

    config_map: Object
    files: dict[str, str]
    notes: list[str]

    @property
    def is_change(self) -> bool:
        return self.files != get_files(self.config_map)

    @property
    def is_creation(self) -> bool:
        return "resourceVersion" not in self.config_map["metadata"]

    @property
    def empties_own_map(self) -> bool:
        is_ours = self.config_map["metadata"].get("labels") == _CUSTOM_MAP_LABELS
        return is_ours and not self.files and not self.config_map.get("binaryData")


def build_dns_service(name: str = DNS_SERVICE) -> Object:
    """Return the Service of the routers' name servers."""
    ports = [
        {"name": "dns", "protocol": "UDP", "port": 53, "targetPort": 6785},
        {"name": "dns-tcp", "protocol": "TCP", "port": 53, "targetPort": 6785},
    ]
    return _build_object("Service", name, LABELS) | {"spec": {"selector": LABELS, "ports": ports}}


def get_files(config_map: Object | None) -> dict[str, str]:
    return get_field(config_map, "data") or {}


def plan_addition(main: Object, custom: Object | None, domain: str, address: str) -> MapEdit:
    """Plan the block that forwards the domain to the address. `main` has the Corefile."""
    corefile = _parse_file(main, COREFILE_KEY)
    target, key = main, COREFILE_KEY
    if corefile.imports_custom_servers and not corefile.serves(domain):
        target = custom or _build_object("ConfigMap", CUSTOM_MAP, _CUSTOM_MAP_LABELS)
        key = next((key for key in _list_servers(target) if _parse_file(target, key).serves(domain)), CUSTOM_KEY)
    edit = _edit_files(target, [key], lambda file: file.add_block(domain, address, corefile))
    if edit.is_change and target is main and _is_reconciled(main):
        remedy = f"make the cluster's DNS forward {domain} to {address}"
        edit.notes.append(f"The platform may undo changes of this ConfigMap: in its settings, {remedy}")
    return edit


def plan_removal(main: Object, custom: Object | None, domain: str, address: str) -> Iterator[MapEdit]:
    """Plan the removal of our blocks. The address identifies a block that lacks our comment, and may be empty."""
    corefile = _parse_file(main, COREFILE_KEY)

    def remove_block(file: Corefile) -> Edit:
        return file.remove_block(domain, address, corefile)

    yield _edit_files(main, [COREFILE_KEY], remove_block)
    if custom and corefile.imports_custom_servers:
        yield _edit_files(custom, _list_servers(custom), remove_block)


def is_block_missing(main: Object, custom: Object | None, domain: str, address: str) -> bool:
    """Whether it is certain that no file forwards the domain."""
    files = [_parse_file(main, COREFILE_KEY)]
    if custom and files[0].imports_custom_servers:
        files += [_parse_file(custom, key) for key in _list_servers(custom)]
    return not any(file.may_forward(domain, address) for file in files)


def _edit_files(config_map: Object, keys: Sequence[str], change: Callable[[Corefile], Edit]) -> MapEdit:
    files, notes = dict(get_files(config_map)), []
    for key in keys:
        with _name_file_in_errors(config_map, key):
            edit = change(Corefile(files.get(key, "")))
            if not edit.text and key == COREFILE_KEY:
                raise CorefileError("it would be empty, so CoreDNS is left unchanged")
        if edit.text:
            files[key] = edit.text
        elif files.get(key):
            del files[key]
        notes += [f"{_describe_file(config_map, key)}: {note}" for note in edit.notes]
    return MapEdit(config_map, files, notes)


def _build_object(kind: str, name: str, labels: dict[str, str]) -> Object:
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": name, "namespace": NAMESPACE, "labels": labels}}


def _list_servers(custom: Object) -> list[str]:
    return [key for key in get_files(custom) if key.endswith(".server")]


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
        return Corefile(get_files(config_map)[key])


def _is_reconciled(config_map: Object) -> bool:
    """Whether the add-on manager, k3s or Helm will write this ConfigMap again."""
    labels = config_map["metadata"].get("labels") or {}
    return (
        labels.get("addonmanager.kubernetes.io/mode") == "Reconcile"
        or labels.get("app.kubernetes.io/managed-by") == "Helm"
        or "objectset.rio.cattle.io/hash" in labels
    )
