"""Renders the default network configuration, and updates one that others have edited. Sans-IO.

The file has three kinds of authors. Entries of other plugins, such as Istio's, always stay. Our own entries are renewed
unless an administrator has changed them. The tables of namespaces follow their variables in either case.
"""

import json
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any

from weave_py.router.cni.errors import CniError, InvalidFieldError
from weave_py.router.cni.fields import POD_ANNOTATIONS
from weave_py.router.cni.host_port_rules import list_portmap_options
from weave_py.router.cni.placement import RESERVED_ADDRESSES, read_reservations

VERSIONS = ("0.3.1", "0.4.0", "1.0.0", "1.1.0")
# The version for runtimes that read only `cniVersion`, not `cniVersions`.
FALLBACK_VERSION = "1.0.0"
PORTMAP = "portmap"
# Our plugin's name for host ports. They have an entry of their own, since release 0.4.0 refuses them in that of
# weave-net, and keeps the file after a rollback.
OWN_PORTMAP = "weave-portmap"
# This key lists the tables that came from variables, and so end with them. Runtimes do not pass this key to plugins.
_MANAGED = "weave.works/managed"
_CAPABILITIES = {"ips": True, "bandwidth": True, POD_ANNOTATIONS: True}
_PORTMAP_ENTRY = {"type": PORTMAP, "capabilities": {"portMappings": True}, "snat": True}
_OWN_PORTMAP_ENTRY = {**_PORTMAP_ENTRY, "type": OWN_PORTMAP}
# Release 0.1.0 advised to add this plugin. It cannot limit a pod's egress, since anti-spoofing has the port's qdisc.
_BANDWIDTH_ENTRY = {"type": "bandwidth", "capabilities": {"bandwidth": True}}
# The variable that sets each table of namespaces.
_VARIABLES = {"annotationSources": "WEAVE_ANNOTATION_SOURCES", RESERVED_ADDRESSES: "WEAVE_RESERVED_ADDRESSES"}

# The administrator's tables, by their keys in the configuration.
Permissions = Mapping[str, Any]
NO_PERMISSIONS: Permissions = MappingProxyType({})


def read_permissions(environment: Mapping[str, str]) -> Permissions:
    """Read the tables of namespaces from their variables. Raises ValueError with one line for the user."""
    permissions = {}
    for key, variable in _VARIABLES.items():
        text = environment.get(variable, "").strip() or "{}"
        remedy = 'write a JSON object of namespaces and lists, like {"web": ["10.45.200.0/24"]}'
        try:
            table = json.loads(text)
            read_reservations({key: table}, "")
        except (ValueError, RecursionError, CniError) as error:
            reason = error.reason if isinstance(error, InvalidFieldError) else error
            raise ValueError(f"{variable} is invalid: {reason}; {remedy}") from error
        if table:
            permissions[key] = table
    return permissions


def render_configuration(hairpin: bool, permissions: Permissions = NO_PERMISSIONS) -> str:
    """Render the default configuration: the network `weave`, with host ports."""
    plugins = [_build_entry(hairpin) | dict(permissions), _OWN_PORTMAP_ENTRY]
    managed = {_MANAGED: list(permissions)} if permissions else {}
    return _format_document({**_offer_versions(VERSIONS[-1]), "name": "weave", "plugins": plugins, **managed})


def update_configuration(text: str, hairpin: bool | None, permissions: Permissions) -> str:
    """Apply our values to an existing configuration. Returns the same text if they change nothing."""
    document, weave = parse_configuration(text)
    if not weave:
        return text
    tables = {key: weave[key] for key in find_manual_tables(text)} | dict(permissions)
    for key in _VARIABLES:
        weave.pop(key, None)
    document.pop(_MANAGED, None)
    for entry in document["plugins"]:
        # Release 0.4.0 passed these options on to portmap.
        if isinstance(entry, dict) and entry.get("type") == OWN_PORTMAP and list_portmap_options(entry):
            entry["type"] = PORTMAP
    if _is_default_entry(weave):
        renewed = _build_entry(weave["hairpinMode"] if hairpin is None else hairpin)
        plugins = [renewed if entry is weave else entry for entry in document["plugins"] if entry != _BANDWIDTH_ENTRY]
        document["plugins"] = [_OWN_PORTMAP_ENTRY if entry == _PORTMAP_ENTRY else entry for entry in plugins]
        weave = renewed
        versions = {key: value for key, value in document.items() if key.startswith("cniVersion")}
        has_default_versions = versions in [{"cniVersion": "0.3.0"}, *map(_offer_versions, VERSIONS)]
        # Another plugin may not support a newer version, and runtimes use the newest one without asking.
        if has_default_versions and document["plugins"] == [weave, _OWN_PORTMAP_ENTRY]:
            document = _offer_versions(VERSIONS[-1]) | {key: document[key] for key in document if key not in versions}
    weave.update(tables)
    if permissions:
        document[_MANAGED] = list(permissions)
    return text if document == json.loads(text) else _format_document(document)


def find_manual_tables(text: str) -> dict[str, str]:
    """Return the keys of the tables that are not known to come from their variables, each with that variable."""
    document, weave = parse_configuration(text)
    tables = {key: weave[key] for key in _VARIABLES if key in weave}
    # Release 0.2.0 did not list its tables, so only its exact text shows that they were generated.
    earlier = {"name": "weave", "plugins": [_build_entry(bool(weave.get("hairpinMode"))) | tables, _PORTMAP_ENTRY]}
    if any(text == _format_document(_offer_versions(newest) | earlier) for newest in VERSIONS):
        return {}
    managed = document.get(_MANAGED)
    return {key: _VARIABLES[key] for key in tables if not (isinstance(managed, list) and key in managed)}


def _is_default_entry(weave: Mapping[str, Any]) -> bool:
    """Whether any release or Weave Net wrote this entry, which has no tables."""
    default = _build_entry(bool(weave.get("hairpinMode")))
    has_default_capabilities = weave.get("capabilities") in (None, {"ips": True}, _CAPABILITIES)
    return has_default_capabilities and {**weave, "capabilities": _CAPABILITIES} == default


def _offer_versions(newest: str) -> dict[str, Any]:
    return {"cniVersion": min(newest, FALLBACK_VERSION), "cniVersions": list(VERSIONS[: VERSIONS.index(newest) + 1])}


def _build_entry(hairpin: bool) -> dict[str, Any]:
    return {"name": "weave", "type": "weave-net", "capabilities": _CAPABILITIES, "hairpinMode": hairpin}


def _format_document(document: Mapping[str, Any]) -> str:
    return json.dumps(document, indent=4) + "\n"


def parse_configuration(text: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the document and the entry of our plugin; both are empty if it has none."""
    try:
        document = json.loads(text)
        return document, next(plugin for plugin in document["plugins"] if plugin.get("type") == "weave-net")
    except ValueError, RecursionError, KeyError, TypeError, AttributeError, StopIteration:
        return {}, {}
