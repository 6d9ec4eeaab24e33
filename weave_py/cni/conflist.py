"""Renders the default network configuration, and tells it from one that an administrator has edited. Sans-IO."""

import json
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any

from weave_py.cni.errors import CniError, InvalidFieldError
from weave_py.cni.fields import POD_ANNOTATIONS
from weave_py.cni.placement import RESERVED_ADDRESSES, read_reservations

VERSIONS = ("0.3.1", "0.4.0", "1.0.0", "1.1.0")
# The version for runtimes that read only `cniVersion`, not `cniVersions`.
FALLBACK_VERSION = "1.0.0"
PORTMAP = "portmap"
_CAPABILITIES = {"ips": True, "bandwidth": True, POD_ANNOTATIONS: True}
_PORTMAP_ENTRY = {"type": PORTMAP, "capabilities": {"portMappings": True}, "snat": True}
# Earlier releases advised to add this plugin. It cannot limit a pod's egress, since anti-spoofing has the port's qdisc.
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


def render_configuration(hairpin: bool, newest: str = VERSIONS[-1], permissions: Permissions = NO_PERMISSIONS) -> str:
    """Render the default configuration: the network `weave`, host ports by portmap, CNI versions up to `newest`."""
    weave = {"capabilities": _CAPABILITIES, "hairpinMode": hairpin, **permissions}
    return json.dumps(_build_document(_offer_versions(newest), weave), indent=4) + "\n"


def read_default_hairpin(text: str) -> bool | None:
    """Return the hairpin mode of a default configuration of any release or of Weave Net; None for an edited one."""
    document, weave = _parse_configuration(text)
    hairpin = weave.get("hairpinMode")
    if not isinstance(hairpin, bool):
        return None
    # Tables count as generated only in the exact text, since an administrator may have added them by hand.
    permissions = {key: weave[key] for key in _VARIABLES if key in weave}
    if any(text == render_configuration(hairpin, newest, permissions) for newest in VERSIONS):
        return hairpin
    defaults = [_build_document({"cniVersion": "0.3.0"}, {"hairpinMode": hairpin})] + [
        _build_document(_offer_versions(newest), {"capabilities": capabilities, "hairpinMode": hairpin})
        for newest in VERSIONS
        for capabilities in ({"ips": True}, _CAPABILITIES)
    ]
    plugins = [plugin for plugin in document["plugins"] if plugin != _BANDWIDTH_ENTRY]
    return hairpin if {**document, "plugins": plugins} in defaults else None


def list_shortcomings(text: str, permissions: Permissions) -> list[str]:
    """List what does not work with an edited configuration, each with its remedy."""
    document, weave = _parse_configuration(text)
    if not weave:
        return []
    declared = weave.get("capabilities")
    shortcomings = [
        f'{effect}: add "{name}": true to the capabilities of weave-net'
        for name, effect in (
            (POD_ANNOTATIONS, "the annotations weave.works/... of pods have no effect"),
            ("bandwidth", "weave-net does not limit the bandwidth of pods"),
        )
        if not (isinstance(declared, dict) and declared.get(name))
    ]
    if any(isinstance(plugin, dict) and plugin.get("type") == "bandwidth" for plugin in document["plugins"]):
        shortcomings.append("pods with an egress limit do not start: remove the plugin bandwidth")
    for key, variable in _VARIABLES.items():
        if key in permissions and weave.get(key) != permissions[key]:
            shortcomings.append(f"{variable} has no effect: copy its value to {key} of weave-net")
        elif key not in permissions and weave.get(key):
            shortcomings.append(f"its {key} applies although {variable} is not set")
    return shortcomings


def _offer_versions(newest: str) -> dict[str, Any]:
    return {"cniVersion": min(newest, FALLBACK_VERSION), "cniVersions": list(VERSIONS[: VERSIONS.index(newest) + 1])}


def _build_document(versions: Mapping[str, Any], weave: Mapping[str, Any]) -> dict[str, Any]:
    return {**versions, "name": "weave", "plugins": [{"name": "weave", "type": "weave-net", **weave}, _PORTMAP_ENTRY]}


def _parse_configuration(text: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the document and the entry of our plugin; both are empty if it has none."""
    try:
        document = json.loads(text)
        return document, next(plugin for plugin in document["plugins"] if plugin.get("type") == "weave-net")
    except (ValueError, RecursionError, KeyError, TypeError, AttributeError, StopIteration):
        return {}, {}
