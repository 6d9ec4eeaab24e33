"""The gateways' objects for the plugin of 0.2.0, which applies what a router prints.

The current plugin trusts no node, and has its own copy of the chart's templates. This module fills in that copy.
"""

import json
import re
from pathlib import Path
from string import Template
from typing import NamedTuple

import yaml

from weave_py.clusters.names import MESH_PORT
from weave_py.kube.resource import Object
from weave_py.kubernetes.plugin_input import PluginInputError

DAEMONSET = "weave-net"
# In a checkout, and in the image.
_PLUGIN_PATHS = Path(__file__).parents[3] / "deploy/kubectl-weave", Path("/usr/local/bin/kubectl-weave")
_TEMPLATE = re.compile(r"^print_(\w+)_objects\(\) \{ cat <<OBJECTS; }\n(.*?)^OBJECTS$", re.MULTILINE | re.DOTALL)


class GatewayExposure(NamedTuple):
    """How other clusters reach the gateway: `type` is NodePort or LoadBalancer, and `port` 0 is the default.

    With `local`, only the active gateway's node accepts connections, and the gateway sees their source addresses.
    """

    type: str = "NodePort"
    port: int = 0
    local: bool = False


def find_router_container(daemonset: Object) -> Object | None:
    """Return the router's container in the DaemonSet; None while that is being uninstalled."""
    containers = daemonset["spec"]["template"]["spec"]["containers"]
    return next((container for container in containers if container["name"] == "weave"), None)


def build_manifest(daemonset: Object, exposure: GatewayExposure | None, *, owner: Object | None = None) -> list[Object]:
    """Return all objects in the order in which to apply them. Raises PluginInputError.

    Without an exposure no port is opened. The objects are deleted with `owner`, which has no namespace.
    """
    if (router := find_router_container(daemonset)) is None:
        raise PluginInputError("the DaemonSet is being removed; finish with 'kubectl weave uninstall'")
    pod, (kind, port, is_local) = daemonset["spec"]["template"]["spec"], exposure or GatewayExposure()
    reference = owner and {"apiVersion": owner["apiVersion"], "kind": owner["kind"], "name": DAEMONSET}
    templates = dict(_TEMPLATE.findall(next(filter(Path.exists, _PLUGIN_PATHS)).read_text()))
    names = ["crds", "image", "rbac", "gateway", *(["service"] if exposure else [])]
    text = Template("".join(templates[name] for name in names)).substitute(
        owner=json.dumps(reference | {"uid": owner["metadata"]["uid"]}) if owner and reference else "",
        router_image=router["image"],
        pull_policy=router.get("imagePullPolicy", ""),
        pull_secrets=json.dumps(pod.get("imagePullSecrets")),
        node_selector=json.dumps(pod.get("nodeSelector")),
        affinity=json.dumps(pod.get("affinity")),
        tolerations="".join(f"        - {json.dumps(one)}\n" for one in pod.get("tolerations", ()) if one.get("key")),
        service_type=kind,
        traffic_policy="Local" if is_local else "Cluster",
        port=port if port and kind != "NodePort" else MESH_PORT,
        node_port_field=f"nodePort: {port}" if port and kind == "NodePort" else "",
    )
    return list(yaml.load_all(text, getattr(yaml, "CSafeLoader", yaml.SafeLoader)))
