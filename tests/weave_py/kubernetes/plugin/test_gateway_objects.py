"""The gateways' Kubernetes objects."""

import pytest
import yaml

from tests.kube_nodes import MANIFEST
from weave_py.kubernetes.clusters.names import LABEL
from weave_py.kubernetes.plugin.gateway_objects import GatewayExposure, build_manifest
from weave_py.kubernetes.plugin.objects import PluginError
from weave_py.shared.kube_api.resource import Object

OWNER = {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole", "metadata": {"name": "n", "uid": "u"}}


@pytest.fixture
def daemonset() -> Object:
    return next(item for item in yaml.safe_load_all(MANIFEST.read_text()) if item["kind"] == "DaemonSet")


def find_spec(manifest: list[Object], kind: str) -> Object | None:
    named = (item for item in manifest if item["metadata"]["name"] == "weave-gateway")
    return next((item["spec"] for item in named if item["kind"] == kind), None)


def test_objects_have_the_label_and_all_but_the_crds_have_the_owner(daemonset: Object) -> None:
    for item in build_manifest(daemonset, GatewayExposure(), owner=OWNER):
        assert LABEL.items() <= item["metadata"]["labels"].items()
        owners = [reference["uid"] for reference in item["metadata"].get("ownerReferences", ())]
        assert owners == ([] if item["kind"] == "CustomResourceDefinition" else ["u"])


def test_joining_cluster_opens_no_port(daemonset: Object) -> None:
    assert find_spec(build_manifest(daemonset, None), "Service") is None


@pytest.mark.parametrize(
    ("exposure", "port", "node_port", "policy"),
    [
        (GatewayExposure(), 7783, None, "Cluster"),
        (GatewayExposure(port=30001, local=True), 7783, 30001, "Local"),
        (GatewayExposure("LoadBalancer", 443), 443, None, "Cluster"),
    ],
)
def test_service_has_one_port_for_tcp_and_udp(daemonset, exposure, port, node_port, policy) -> None:
    spec = find_spec(build_manifest(daemonset, exposure), "Service")
    assert spec is not None
    assert (spec["type"], spec["externalTrafficPolicy"]) == (exposure.type, policy)
    ports = [(each["protocol"], each["port"], each.get("nodePort")) for each in spec["ports"]]
    assert ports == [("TCP", port, node_port), ("UDP", port, node_port)]


def test_pods_inherit_image_and_named_tolerations_but_no_privileges(daemonset: Object) -> None:
    router_pod, dedicated = daemonset["spec"]["template"]["spec"], {"key": "dedicated", "operator": "Exists"}
    router_pod["containers"][0]["image"], router_pod["imagePullSecrets"] = "example/weave:1", [{"name": "pull"}]
    router_pod["tolerations"].append(dedicated)
    router_pod["affinity"] = {"nodeAffinity": {"a": 1}, "podAntiAffinity": {"b": 2}}
    spec = find_spec(build_manifest(daemonset, None), "Deployment")
    assert spec is not None
    pod = spec["template"]["spec"]
    (container,) = pod["containers"]
    assert (container["image"], pod["imagePullSecrets"]) == ("example/weave:1", [{"name": "pull"}])
    assert pod["affinity"] == {"nodeAffinity": {"a": 1}}
    assert dedicated in pod["tolerations"]
    assert all("key" in toleration for toleration in pod["tolerations"])
    assert container["securityContext"]["capabilities"] == {"drop": ["ALL"], "add": ["NET_ADMIN"]}
    assert not {"hostNetwork", "initContainers"} & pod.keys()


def test_daemonset_that_is_being_uninstalled_is_refused(daemonset: Object) -> None:
    daemonset["spec"]["template"]["spec"]["containers"] = [{"name": "reset"}]
    with pytest.raises(PluginError, match="being removed"):
        build_manifest(daemonset, None)


def test_exports_have_a_closed_schema_and_viewers_may_list_them(daemonset: Object) -> None:
    objects = {item["metadata"]["name"]: item for item in build_manifest(daemonset, None)}
    for version in objects["serviceexports.multicluster.x-k8s.io"]["spec"]["versions"]:
        assert version["schema"]["openAPIV3Schema"]["properties"]["spec"].keys() == {"type", "properties"}
    assert objects["weave-clusters-view"]["metadata"]["labels"]["rbac.authorization.k8s.io/aggregate-to-view"] == "true"
