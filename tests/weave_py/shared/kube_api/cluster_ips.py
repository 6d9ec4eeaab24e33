"""Assigns the cluster IPs of Services that clients write to the stand-in API server, and checks their ports."""

import itertools
from ipaddress import ip_address

from tests.weave_py.shared.kube_api.resources import Object, Resource, invalid

_FIRST = {"IPv4": ip_address("10.96.1.1"), "IPv6": ip_address("fd96::101")}


class ClusterIps:
    """`families` are those of the cluster's Service ranges; `taken` are addresses that a client cannot request."""

    def __init__(self) -> None:
        self.families = ["IPv4"]
        self.taken: set[str] = set()
        self._offsets = itertools.count()

    def assign(self, resource: Resource, before: Object | None, service: Object) -> None:
        """Complete the spec of a new or updated Service. Raises StatusError 422."""
        name, spec = service["metadata"]["name"], service.setdefault("spec", {})
        port_names = [port.get("name") for port in spec.get("ports") or ()]
        if len(port_names) > 1 and (not all(port_names) or len(set(port_names)) < len(port_names)):
            raise invalid(resource, name, "spec.ports", "Required value: each port needs a name of its own")
        if spec.get("type") == "ExternalName" or spec.get("clusterIP") == "None":
            return
        previous = (before or {}).get("spec", {})
        held = previous.get("clusterIPs") or []
        requested = spec.get("clusterIPs") or [*filter(None, [spec.get("clusterIP")])] or held[:1]
        if held and requested[0] != held[0]:
            raise invalid(resource, name, "spec.clusterIPs[0]", "Invalid value: may not change once set")
        if not held and self.taken.intersection(requested):
            raise invalid(resource, name, "spec.clusterIPs", "Invalid value: provided IP is already allocated")
        addresses = {f"IPv{ip_address(text).version}": text for text in requested}
        families = [*dict.fromkeys([*addresses, *(spec.get("ipFamilies") or ())])] or self.families[:1]
        if spec.setdefault("ipFamilyPolicy", "SingleStack") != "SingleStack":
            families = [*dict.fromkeys([*families, *self.families])]
        elif len(families) > 1:
            raise invalid(resource, name, "spec.ipFamilyPolicy", "Invalid value: must be dual-stack for two families")
        if not set(families) <= set(self.families):
            raise invalid(resource, name, "spec.ipFamilies", "Invalid value: not configured on this cluster")
        ips = [addresses.get(family) or str(_FIRST[family] + next(self._offsets)) for family in families]
        spec |= {"clusterIP": ips[0], "clusterIPs": ips, "ipFamilies": families}
