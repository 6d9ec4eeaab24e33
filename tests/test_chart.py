"""The Helm chart without a cluster: what it renders, what it refuses, and the manifests that are made from it."""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from lab.build_plugin import GATEWAY_OBJECTS, render_gateway_objects
from tests.bird import BIRD_USER
from weave_py import __version__
from weave_py.cli import main
from weave_py.kubernetes.node.environment import parse_environment
from weave_py.policy.settings import parse_settings
from weave_py.router.cni.conflist import read_permissions
from weave_py.shared.arguments.parser import UsageError
from weave_py.shared.config.settings import Settings, SettingsError

DEPLOY = Path(__file__).parents[1] / "deploy"
CHART = DEPLOY / "helm/weave-net"
_PATH = f"{Path(sys.executable).parent}:{os.environ.get('PATH', '')}"
HELM, HELM_4 = (shutil.which(name, path=_PATH) for name in ("helm", "helm4"))
pytestmark = [pytest.mark.release, pytest.mark.skipif(HELM is None, reason="needs helm: script/bootstrap --dev")]
each_helm = pytest.mark.parametrize(
    "helm",
    [
        pytest.param(HELM, id="helm"),
        pytest.param(
            HELM_4, id="helm4", marks=pytest.mark.skipif(HELM_4 is None, reason="needs helm4: script/bootstrap --all")
        ),
    ],
)

Object = dict[str, Any]
_TEXT = 'a "b": {c} # d\n- e'
_REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
_NODES = {_REQUIRED: {"nodeSelectorTerms": [{"matchExpressions": [{"key": "virtual", "operator": "DoesNotExist"}]}]}}
CHANGED_VALUES: Object = {
    "image": {
        "repository": "registry.example:5000/net/weave",
        "tag": "2",
        "pullPolicy": "Always",
        "pullSecrets": ["r"],
    },
    "ipam": {
        "range": "10.64.0.0/16",
        "range6": "fd12:3456::/64",
        "families": ["IPv6", "IPv4"],
        "reservedAddresses": {"db": ["10.64.1.0/24", "02:00:00:00:00:01"]},
    },
    "mtu": 8950,
    "flowCache": "auto",
    "directRouting": "routed",
    "noMasqueradeTo": ["10.1.0.0/16", "fd00:1::/48"],
    "routes": {"accept": ["192.168.8.0/24", "office.example"]},
    "routeFrom": ["192.168.7.0/24", "fd00:7::/64"],
    "routeTo": ["192.168.8.0/24"],
    "bgp": {
        "enabled": True,
        "table": 4000000000,
        "peers": [{"address": "192.0.2.1", "as": 4200000001}, {"address": "fd00::1", "as": 64513}],
        "localAs": 4200000000,
        "resources": {"limits": {"memory": "64Mi"}},
    },
    "encryption": {"enabled": True, "optional": True},
    "dns": {"enabled": True, "domain": "mesh.internal", "configMap": "rke2-coredns"},
    "antiSpoofing": {"annotationSources": {"*": ["192.168.7.0/24", "fd00::1", "fd00::a:0/112"], "vms": ["any"]}},
    "cni": {"binDir": "/opt/my, cni", "confDir": "/etc/my", "detectDirectories": False, "replace": True},
    "updates": {"nodesAtOnce": "10%", "overlap": True},
    "monitoring": {"podMonitor": True, "prometheusRule": True, "dashboard": True, "labels": {"release": "p"}},
    "router": {
        "extraArgs": ["--mesh-degree=16"],
        "extraEnv": [{"name": "CONN_LIMIT", "value": "400"}, {"name": "NOTE", "value": _TEXT}],
        "resources": {"limits": {"memory": "1Gi"}},
        "privileged": True,
        "extraCapabilities": ["SYS_RESOURCE"],
    },
    "networkPolicy": {
        "flows": False,
        "dnsServers": ["10.96.0.99", "fd96::63"],
        "dnsMinTtl": 600,
        "jsonDenialsPerSecond": 20,
        "ipBlocksMatchBridges": True,
        "hosts": True,
        "hostsKeepOpen": {"underlay": [2222, "51820/udp"], "nodes": []},
        "extraArgs": ["--unknown=drop"],
        "extraEnv": [{"name": "NOTE", "value": "n"}],
        "resources": {"limits": {"cpu": 2}},
    },
    "init": {"extraEnv": [{"name": "HAIRPIN_MODE", "value": "false"}], "resources": {"limits": {"cpu": "1"}}},
    "nodeSelector": {"pool": "a"},
    "tolerations": [{"operator": "Exists"}, {"key": "dedicated", "operator": "Exists"}],
    "affinity": {"nodeAffinity": _NODES, "podAntiAffinity": {_REQUIRED: [{"topologyKey": "kubernetes.io/hostname"}]}},
    "priorityClassName": "network",
    "podLabels": {"team": "007"},
    "podAnnotations": {"note": _TEXT},
    "seLinuxOptions": {"type": "spc_t"},
}


def run_helm(
    command: str, values: Object, *arguments: str, helm: str | None = HELM
) -> subprocess.CompletedProcess[str]:
    assert helm is not None
    words = [helm, command, str(CHART), "--values", "-", *arguments]
    return subprocess.run(words, input=json.dumps(values), capture_output=True, text=True, timeout=300, check=False)


def render(values: Object, version: str = "1.34", *, runs_hooks: bool = True) -> dict[tuple[str, str], Object]:
    """Return the objects by kind and name, as Helm and Argo CD render them, or else as a plain `helm template` does."""
    kinds = ["--api-versions=batch/v1/Job"] if runs_hooks else []
    done = run_helm("template", values, "--kube-version", version, *kinds)
    assert done.returncode == 0, done.stderr
    return {(one["kind"], one["metadata"]["name"]): one for one in yaml.safe_load_all(done.stdout) if one}


def get_pod(objects: dict[tuple[str, str], Object]) -> Object:
    pod: Object = objects["DaemonSet", "weave-net"]["spec"]["template"]
    return pod


def get_container(objects: dict[tuple[str, str], Object], name: str) -> Object:
    spec = get_pod(objects)["spec"]
    return next(one for one in (*spec["initContainers"], *spec["containers"]) if one["name"] == name)


def get_variables(objects: dict[tuple[str, str], Object], container: str) -> dict[str, str]:
    literals = {one["name"]: one["value"] for one in get_container(objects, container)["env"] if "value" in one}
    return {"HOSTNAME": "n1", **literals}


def list_host_paths(pod: Object) -> list[str]:
    return [volume["hostPath"]["path"] for volume in pod["spec"]["volumes"] if "hostPath" in volume]


def split_values(values: Object) -> Iterator[Any]:
    """Each value of the chart by itself."""
    defaults = yaml.safe_load((CHART / "values.yaml").read_text())
    for section, content in values.items():
        if isinstance(defaults[section], dict) and defaults[section] and section != "nodeSelector":
            yield from (pytest.param(section, key, id=f"{section}.{key}") for key in content)
        else:
            yield pytest.param(section, None, id=section)


@pytest.fixture(scope="module")
def changed() -> dict[tuple[str, str], Object]:
    return render(CHANGED_VALUES)


@each_helm
@pytest.mark.parametrize("values", [{}, CHANGED_VALUES], ids=["defaults", "changed"])
def test_chart_passes_lint(helm: str, values: Object) -> None:
    done = run_helm("lint", values, "--strict", helm=helm)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.gate
@each_helm
def test_plain_manifests_are_those_of_the_chart(helm: str, tmp_path: Path) -> None:
    """If this fails, change the chart and not the manifests, and run script/generate."""
    script = DEPLOY / "helm/render-manifests"
    subprocess.run([script, tmp_path], env={**os.environ, "HELM": helm}, timeout=300, check=True)
    committed = [
        DEPLOY / "weave-daemonset.yaml",
        DEPLOY / "policy-queries.yaml",
        DEPLOY / "monitoring/pod-monitor.yaml",
        DEPLOY / "monitoring/prometheus-rule.yaml",
    ]
    assert {path.relative_to(tmp_path): path.read_text() for path in tmp_path.rglob("*.yaml")} == {
        path.relative_to(DEPLOY): path.read_text() for path in committed
    }
    assert render_gateway_objects(helm) == GATEWAY_OBJECTS.read_text()


def test_http_policy_adds_nothing_until_it_is_enabled() -> None:
    off, on = render({}), render({"httpPolicy": {"enabled": True, "drainSeconds": 90}})
    assert not re.search("weave-http|http-?polic", json.dumps(list(off.values())), re.IGNORECASE)
    for key in on.keys() - off.keys() - {("CustomResourceDefinition", "httppolicies.weave.works")}:
        kubernetes_validate.validate(on[key], "1.34", strict=True)
    assert parse_settings(get_container(on, "weave-npc")["args"], get_variables(on, "weave-npc")).http_policy
    pod = on["DaemonSet", "weave-http"]["spec"]["template"]["spec"]
    assert (pod["terminationGracePeriodSeconds"], pod["automountServiceAccountToken"]) == (90, False)
    refused = run_helm("template", {"httpPolicy": {"enabled": True}, "networkPolicy": {"enabled": False}})
    assert "httpPolicy.enabled: it needs" in refused.stderr


def test_queries_add_nothing_until_enabled_and_then_change_nothing_of_the_nodes() -> None:
    off, on = render({}), render({"networkPolicy": {"queries": True}})
    assert "queries" not in json.dumps(list(off.values()))
    assert {key: on[key] for key in off} == off
    for key in on.keys() - off.keys() - {("CustomResourceDefinition", "policyqueries.weave.works")}:
        kubernetes_validate.validate(on[key], "1.34", strict=True)
    refused = run_helm("template", {"networkPolicy": {"queries": True}, "router": {"enabled": False}})
    assert "networkPolicy.queries: it needs" in refused.stderr


def test_chart_has_the_version_of_the_project() -> None:
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == __version__


@pytest.mark.parametrize("version", ["1.27", "1.29", "1.30", "1.37"])
def test_objects_match_the_schema_and_unconfine_the_router(version: str) -> None:
    objects = render(CHANGED_VALUES, version)
    for one in objects.values():
        if not one["apiVersion"].startswith("monitoring."):
            kubernetes_validate.validate(one, version, strict=True)
    assert "container.apparmor.security.beta.kubernetes.io/weave" in get_pod(objects)["metadata"]["annotations"]
    assert ("appArmorProfile" in get_container(objects, "weave")["securityContext"]) == (version >= "1.30")


@pytest.mark.parametrize(("section", "key"), list(split_values(CHANGED_VALUES)))
def test_every_value_has_an_effect(changed: dict[tuple[str, str], Object], section: str, key: str | None) -> None:
    values = json.loads(json.dumps(CHANGED_VALUES))
    del (values[section] if key else values)[key or section]
    if key == "range6":
        values["ipam"]["range6"] = "auto"
    elif key == "range":
        # The reserved addresses must stay inside the range.
        values["ipam"]["range"] = "10.64.0.0/17"
    elif (section, key) == ("bgp", "enabled"):
        # Peers need it.
        del values["bgp"]["peers"]
        changed = render({**values, "bgp": {**values["bgp"], "enabled": True}})
    assert render(values) != changed


def test_values_reach_the_settings_of_the_programs(changed: dict[tuple[str, str], Object]) -> None:
    router = Settings(parse_environment(get_variables(changed, "weave")).build_arguments((), 1))
    assert (str(router.ipalloc_range), str(router.ipalloc_range6)) == ("10.64.0.0/16", "fd12:3456::/64")
    assert (router.mtu, router.mesh_degree, router.conn_limit, router.family_order) == (8950, 16, 400, "6,4")
    assert router.password_optional and not router.no_dns and router.dns_domain.startswith("mesh.internal")
    assert (router.flow_cache, router.direct_routing, router.export_routes) == ("auto", "routed", 4000000000)
    assert list(map(str, router.no_masq_to)) == CHANGED_VALUES["noMasqueradeTo"]
    assert list(router.accept_routes) == CHANGED_VALUES["routes"]["accept"]
    assert list(map(str, router.route_from)) == CHANGED_VALUES["routeFrom"]
    assert list(map(str, router.route_to)) == CHANGED_VALUES["routeTo"]
    policy = parse_settings(get_container(changed, "weave-npc")["args"], get_variables(changed, "weave-npc"))
    assert list(map(str, policy.closed_networks)) == ["10.64.0.0/16", "fd12:3456::/64"]
    assert (policy.counts_flows, len(policy.dns_servers), policy.dns_min_ttl) == (False, 2, 600)
    kept_open = policy.open_to_all, policy.open_to_underlay, policy.open_to_nodes
    assert policy.hosts and [[one.first for one in ports] for ports in kept_open] == [[6443], [2222, 51820], []]
    init = get_variables(changed, "weave-init")
    assert json.loads(init["WEAVE_ANNOTATION_SOURCES"]) == CHANGED_VALUES["antiSpoofing"]["annotationSources"]
    assert json.loads(init["WEAVE_RESERVED_ADDRESSES"]) == CHANGED_VALUES["ipam"]["reservedAddresses"]


@pytest.mark.parametrize(
    ("values", "modes"),
    [
        ({}, ("on", "off")),
        ({"directRouting": "auto"}, ("on", "auto")),
        ({"flowCache": False, "directRouting": False}, ("off", "off")),
    ],
    ids=["defaults", "direct routing", "off without quotes"],
)
def test_modes_reach_the_router(values: Object, modes: tuple[str, str]) -> None:
    router = Settings(parse_environment(get_variables(render(values), "weave")).build_arguments((), 1))
    assert (router.flow_cache, router.direct_routing, router.export_routes) == (*modes, None)


def test_bgp_values_reach_the_configuration_of_bird(
    changed: dict[tuple[str, str], Object], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main.run(["bgp-config", *get_container(changed, "bird")["args"], "--router-id=192.0.2.11"]) == 0
    config = capsys.readouterr().out
    for line in ("table 4000000000;", "local as 4200000000;", "192.0.2.1 as 4200000001;", "fd00::1 as 64513;"):
        assert line in config


def test_bird_has_another_user_and_no_token(changed: dict[tuple[str, str], Object]) -> None:
    """tests/e2e/test_bgp.py runs this command."""
    bird = get_container(changed, "bird")
    assert bird["command"] == [*BIRD_USER, "weave-bird"]
    assert not bird["securityContext"]["allowPrivilegeEscalation"]
    assert f"--regid={bird['securityContext']['runAsGroup']}" in BIRD_USER
    mounts = {mount["mountPath"]: mount["name"] for mount in bird["volumeMounts"]}
    assert "/var/run/secrets/kubernetes.io/serviceaccount" in mounts
    assert all({"name": name, "emptyDir": {}} in get_pod(changed)["spec"]["volumes"] for name in mounts.values())


@pytest.mark.parametrize(("version", "count"), [("1.29", 0), ("1.30", 2)])
def test_admission_policy_is_rendered_where_kubernetes_has_it(version: str, count: int) -> None:
    """tests/kubernetes/test_rights.py tests its effect."""
    assert sum(kind.startswith("ValidatingAdmissionPolicy") for kind, _ in render({}, version)) == count


def test_text_in_values_stays_text(changed: dict[tuple[str, str], Object]) -> None:
    pod = get_pod(changed)
    assert get_variables(changed, "weave")["NOTE"] == pod["metadata"]["annotations"]["note"] == _TEXT
    assert "/opt/my, cni" in list_host_paths(pod)


def test_without_detection_of_directories_the_root_is_not_mounted(changed: dict[tuple[str, str], Object]) -> None:
    assert "/" not in list_host_paths(get_pod(changed))


_BGP = {"enabled": True, "peers": [{"address": "192.0.2.1", "as": 64513}]}
_REUSED_VALUES = {"updates": {"overlap": False}, "router": {"resources": {"requests": {"cpu": "50m"}}}}


@pytest.mark.parametrize(
    ("values", "overlaps", "requests"),
    [
        ({}, True, False),
        ({"bgp": _BGP}, True, False),
        ({"updates": {"overlap": False}}, False, False),
        ({"updates": {"strategy": "OnDelete"}}, False, False),
        *(
            ({name: {"resources": {kind: {"memory": "1Gi"}}}}, False, True)
            for name in ("router", "networkPolicy", "init")
            for kind in ("requests", "limits")
        ),
        ({"bgp": _BGP | {"resources": {"requests": {"cpu": "10m"}}}}, False, True),
        pytest.param(_REUSED_VALUES, False, True, id="the values of 0.4.0"),
        ({"router": {"resources": {"requests": {"cpu": "1"}}}, "updates": {"overlap": True}}, True, True),
    ],
)
def test_pods_overlap_only_if_they_fit_on_a_full_node_or_the_user_asks(
    values: Object, *, overlaps: bool, requests: bool
) -> None:
    objects = render(values)
    strategy, pod = objects["DaemonSet", "weave-net"]["spec"]["updateStrategy"], get_pod(objects)["spec"]
    containers = [*pod["initContainers"], *pod["containers"]]
    resources = [one.get("resources", {}) for one in containers]
    amounts = {amount for one in resources for amount in (one.get("limits", {}) | one.get("requests", {})).values()}
    assert (strategy.get("rollingUpdate") == {"maxSurge": 1, "maxUnavailable": 0}) == overlaps
    assert (amounts != {"0"}, any("ports" in one for one in containers)) == (requests, not overlaps)


@pytest.mark.parametrize(
    ("name", "variable"), [("weave", "WEAVE_STARTED_FILE"), ("weave-npc", "WEAVE_NPC_STARTED_FILE")]
)
def test_startup_probe_waits_for_the_file_of_its_own_container(name: str, variable: str) -> None:
    objects = render({})
    command = get_container(objects, name)["startupProbe"]["exec"]["command"]
    assert command == ["sh", "-c", f"until test -e {get_variables(objects, name)[variable]}; do sleep 0.5; done"]


def test_without_network_policy_the_controller_removes_its_rules() -> None:
    objects = render({"networkPolicy": {"enabled": False}, "monitoring": {"podMonitor": True}})
    assert "--expect-npc" not in parse_environment(get_variables(objects, "weave")).flags
    assert not parse_settings([], get_variables(objects, "weave-npc")).enforce
    assert "readinessProbe" not in get_container(objects, "weave-npc")
    assert len(objects["PodMonitor", "weave-net"]["spec"]["podMetricsEndpoints"]) == 1


def test_defaults_render_an_empty_secret_that_the_routers_may_fill_and_no_job() -> None:
    """GitOps tools render again and again, without the cluster."""
    objects = render({})
    secret = objects["Secret", "weave-mesh"]
    assert set(secret) == {"apiVersion", "kind", "metadata", "type"} and secret["type"] == "Opaque"
    assert secret["metadata"]["annotations"] == {"helm.sh/resource-policy": "keep"}
    assert "Job" not in {kind for kind, _ in objects}
    rules = [rule for rule in objects["Role", "weave-net"]["rules"] if "secrets" in rule["resources"]]
    assert {name: rule["verbs"] for rule in rules for name in rule["resourceNames"]} == {
        "weave-passwd": ["get", "list", "watch"],
        "weave-mesh": ["get", "list", "watch", "update"],
    }


@pytest.mark.parametrize(("enabled", "text"), [(None, None), (True, "true"), (False, "false")])
def test_encryption_is_passed_to_the_router_only_if_it_is_set(enabled: bool | None, text: str | None) -> None:
    router = get_pod(render({"encryption": {"enabled": enabled}}))["spec"]["containers"][0]
    assert {one["name"]: one.get("value") for one in router["env"]}.get("WEAVE_ENCRYPTION") == text


def is_tolerated(spec: Object, key: str, effect: str) -> bool:
    """Whether a pod tolerates a taint without a value."""
    return any(
        one.get("key", key) == key and one.get("effect", effect) == effect and not one.get("value")
        for one in spec["tolerations"]
    )


def test_jobs_start_on_any_live_node_and_are_not_taken_for_routers(changed: dict[tuple[str, str], Object]) -> None:
    pods = [one["spec"]["template"] for (kind, _), one in changed.items() if kind == "Job"]
    assert len(pods) == 2
    for pod in pods:
        spec = pod["spec"]
        assert spec["hostNetwork"]
        assert is_tolerated(spec, "node.kubernetes.io/not-ready", "NoSchedule")
        assert is_tolerated(spec, "node.kubernetes.io/not-ready", "NoExecute")
        assert is_tolerated(spec, "dedicated", "NoExecute")
        assert not is_tolerated(spec, "node.kubernetes.io/unreachable", "NoExecute")
        assert "name" not in pod["metadata"]["labels"]
    # `kubectl weave uninstall` finds objects by this label.
    assert all(one["metadata"]["labels"]["name"] == "weave-net" for one in changed.values())


@each_helm
@pytest.mark.parametrize(
    ("setting", "field", "remedy"),
    [
        ("encryption.enable=true", "encryption", "'enable' not allowed"),
        ("encrypt.enabled=true", "", "'encrypt' not allowed"),
        ("enabled=false", "enabled", "condition"),
        ("podLabels.name=mine", "podLabels", "remove it"),
        ("dns.enabled=yes", "dns/enabled", "want boolean"),
        ("image.pullPolicy=always", "image/pullPolicy", "Always"),
        ("image.repository=registry.example/weave:1", "image.repository", "image.tag"),
        ("dns.domain=cluster.local", "dns.domain", "weave.local"),
        ("ipam.reservedAddresses.db={10.48.0.0/24}", "ipam.reservedAddresses.db", "from 10.32.0.0/12"),
        ("dns.domain=.weave.local", "dns/domain", "pattern"),
        ("dns.configMap=kube-system/coredns", "dns/configMap", "pattern"),
        ("cni.confDir=/", "cni/confDir", "pattern"),
        ("updates.nodesAtOnce=200%", "updates/nodesAtOnce", "pattern"),
        ("routeFrom={192.168.7.0/2}", "routeFrom", '/2" is not a network'),
        ("noMasqueradeTo={10.1.2.3/32,10.1.2.3/1}", "noMasqueradeTo", '/1" is not a network'),
        ("mtu=big", "mtu", "auto"),
        ("mtu=1200,ipam.range6=auto", "mtu", "1280"),
        ("flowCache=yes", "flowCache", "'on', 'auto', 'off'"),
        ("directRouting=true", "directRouting", "'auto', 'routed', 'off'"),
        ("bgp.peers[0].address=192.0.2.1,bgp.peers[0].as=1", "bgp.peers", "bgp.enabled=true"),
        ("router.extraArgs={--flow-cache=off}", "router.extraArgs", "flowCache"),
        ("networkPolicy.hosts=true,networkPolicy.enabled=false", "networkPolicy.hosts", "enabled=true"),
        ("networkPolicy.hosts=true,router.extraArgs={--port=7000}", "everybody", "7000, 7000/udp, 7001/udp"),
        ("cni.binDir=bin", "cni/binDir", "^/"),
        ("updates.strategy=OnDelete,updates.overlap=true", "updates.strategy", "RollingUpdate"),
        ("router.extraArgs={--password=s3cret}", "router.extraArgs", "weave-passwd"),
        ("router.extraEnv[0].name=IPALLOC_RANGE", "router.extraEnv", "ipam.range"),
        ("clusters.tokenSecret=t", "clusters.name", "DNS label"),
        (f"clusters.name=a,clusters.tokenSecret=weave2-{'s3cret' * 9}", "clusters.tokenSecret", "into a Secret"),
        ("mtu=auto,router.extraEnv[0].name=WEAVE_MTU", "router.extraEnv", "remove one"),
    ],
)
def test_wrong_value_gets_a_line_with_field_and_remedy(helm: str, setting: str, field: str, remedy: str) -> None:
    done = run_helm("template", {}, "--set", setting, helm=helm)
    assert done.returncode != 0
    assert re.search(f"{re.escape(field)}'?: .*{re.escape(remedy)}", done.stderr), done.stderr
    assert "s3cret" not in done.stderr


@pytest.mark.parametrize(
    ("values", "named"),
    [
        ({"ipam": {"range": "10.32.0.0"}}, "10.32.0.0"),
        ({"ipam": {"range": "10.33.0.0/12"}}, "10.33.0.0/12"),
        ({"ipam": {"range6": "fd00::1:0:0:0/64"}}, "fd00:"),
        ({"ipam": {"range6": "fe80::/64"}}, "fe80::"),
        ({"ipam": {"range6": "fd00::/112"}}, "/112"),
        ({"ipam": {"families": ["IPv6"]}}, "range6"),
        ({"ipam": {"reservedAddresses": {"db": ["any"]}}}, "any"),
        ({"antiSpoofing": {"annotationSources": {"vpn": ["192.168.7.1/24"]}}}, "192.168.7.1/24"),
        ({"noMasqueradeTo": ["all"]}, "all"),
        ({"bgp": {"enabled": True, "table": 254}}, "254"),
        ({"networkPolicy": {"dnsServers": ["kube-dns"]}}, "kube-dns"),
        ({"networkPolicy": {"dnsMinTtl": 0}}, "dns-min-ttl"),
    ],
)
def test_program_refuses_a_wrong_value_that_the_chart_passes_on(values: Object, named: str) -> None:
    objects = render(values)

    def parse_all() -> None:
        read_permissions(get_variables(objects, "weave-init"))
        variables = {"IPALLOC_RANGE": "10.32.0.0/12"} | get_variables(objects, "weave")
        Settings(parse_environment(variables).build_arguments((), 1))
        parse_settings(get_container(objects, "weave-npc").get("args", []), get_variables(objects, "weave-npc"))

    with pytest.raises((SettingsError, UsageError, ValueError), match=named):
        parse_all()


def test_all_pods_get_the_labels_and_stay_on_the_routers_nodes() -> None:
    objects = render(CHANGED_VALUES | {"httpPolicy": {"enabled": True}, "clusters": {"name": "west"}})
    pods = {name: one["spec"]["template"] for (_, name), one in objects.items() if "template" in one.get("spec", {})}
    assert {"weave-net", "weave-http", "weave-gateway", "weave-net-dns-add"} < pods.keys()
    for name, pod in pods.items():
        spec = pod["spec"]
        assert pod["metadata"]["labels"]["team"] == "007"
        if name == "weave-net":
            assert spec["affinity"]["podAntiAffinity"][_REQUIRED].pop()["topologyKey"] == "weave.works/full"
        assert spec["affinity"] == (CHANGED_VALUES["affinity"] if name == "weave-net" else {"nodeAffinity": _NODES})
        assert spec["priorityClassName"] == ("system-cluster-critical" if name == "weave-gateway" else "network")


def test_reused_values_without_the_newer_keys_give_the_defaults() -> None:
    assert render(dict.fromkeys(("enabled", "affinity", "podLabels", "priorityClassName"))) == render({})


@each_helm
@pytest.mark.parametrize("enabled", [True, False])
def test_chart_works_as_a_dependency(helm: str, enabled: bool, tmp_path: Path) -> None:
    shutil.copytree(CHART, tmp_path / "charts/weave-net")
    dependency = {"name": "weave-net", "version": __version__, "alias": "cni", "condition": "cni.enabled"}
    parent = {"apiVersion": "v2", "name": "platform", "version": "1.0.0", "dependencies": [dependency]}
    values = {"global": {"site": "a"}, "cni": CHANGED_VALUES | {"enabled": enabled}}
    (tmp_path / "Chart.yaml").write_text(json.dumps(parent))
    (tmp_path / "values.yaml").write_text(json.dumps(values))
    text = subprocess.check_output([helm, "template", tmp_path, "--kube-version=1.34"], timeout=300)
    pods = [one["spec"]["template"] for one in yaml.safe_load_all(text) if one and one["kind"] == "DaemonSet"]
    assert pods == ([get_pod(render(CHANGED_VALUES))] if enabled else [])


def test_output_for_kubectl_has_no_job_that_removes_and_renames_changed_jobs() -> None:
    def list_jobs(values: Object) -> set[str]:
        return {name for kind, name in render(values, runs_hooks=False) if kind == "Job"}

    values = {"dns": {"enabled": True}, "httpPolicy": {"enabled": True}}
    (name,) = list_jobs(values)
    assert name.startswith("weave-net-dns-add-")
    assert list_jobs(values) == {name} != list_jobs(values | {"image": {"tag": "2"}})
    assert list_jobs({"router": {"enabled": False}}) == set()


def test_objects_have_helms_labels_and_the_selector_has_none() -> None:
    objects = render(CHANGED_VALUES)
    for one in objects.values():
        labels = one["metadata"]["labels"]
        assert labels["helm.sh/chart"] == f"weave-net-{__version__}"
        assert {f"app.kubernetes.io/{name}" for name in ("name", "instance", "version", "managed-by")} <= set(labels)
    assert objects["DaemonSet", "weave-net"]["spec"]["selector"] == {"matchLabels": {"name": "weave-net"}}
    assert "managed-by" not in (DEPLOY / "weave-daemonset.yaml").read_text()


def test_kubernetes_before_the_supported_versions_is_refused() -> None:
    assert "kubeVersion" in run_helm("template", {}, "--kube-version=1.26.9").stderr
    assert render({}, "v1.27.4-eks-1") and render({}, "v1.33.1+k3s1")


@pytest.mark.parametrize(("reserved", "presumes"), [("10.45.200.0/24", True), ("02:00:00:00:00:05", False)])
def test_new_mesh_gets_the_range_that_reserved_addresses_were_checked_against(reserved: str, presumes: bool) -> None:
    variables = get_variables(render({"ipam": {"reservedAddresses": {"db": [reserved]}}}), "weave")
    assert "IPALLOC_RANGE" not in variables, "an existing mesh keeps its range"
    assert parse_environment(variables).presumes_default_range == presumes


def test_declared_membership_has_gateways_and_leaves_their_secret_to_a_hook() -> None:
    declared = {"name": "east", "tokenSecret": "invitation", "accept": ["10.64.0.0/12"]}
    placed = {"service": {"type": "NodePort", "port": 30783}, "nodeSelector": {"edge": "a"}, "lease": {"duration": 15}}
    objects = render({"clusters": declared | placed})
    for (kind, _), one in objects.items():
        if kind != "CustomResourceDefinition":
            kubernetes_validate.validate(one, "1.30", strict=True)
        else:
            assert one["metadata"]["annotations"] == {
                "helm.sh/resource-policy": "keep",
                "argocd.argoproj.io/sync-options": "Prune=false",
                "kustomize.toolkit.fluxcd.io/prune": "disabled",
            }
    assert [name for kind, name in objects if kind == "Secret"] == ["weave-mesh"]
    (hook,) = objects["Job", "weave-net-clusters-secret"]["spec"]["template"]["spec"]["containers"]
    assert hook["args"] == ["gateway", "create-secret"]
    rules = objects["Role", "weave-gateway"]["rules"]
    assert all(rule["resourceNames"] for rule in rules if "secrets" in rule["resources"])
    pod = objects["Deployment", "weave-gateway"]["spec"]["template"]["spec"]
    variables = {one["name"]: one.get("value") for one in pod["containers"][0]["env"]}
    assert json.loads(variables["WEAVE_CLUSTER"]).items() >= declared.items()
    assert (variables["WEAVE_LEASE_DURATION"], pod["nodeSelector"]) == (
        "15",
        {"edge": "a", "kubernetes.io/os": "linux"},
    )
    assert [port["nodePort"] for port in objects["Service", "weave-gateway"]["spec"]["ports"]] == [30783, 30783]
    assert "deployments" not in json.dumps(objects["Role", "weave-gateway"])
    assert ("Job", "weave-net-clusterset-add") in objects
