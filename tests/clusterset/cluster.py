"""One cluster of a set: its API server, its nodes with their routers, and its pods. It plays the kubelet's part."""

import contextlib
import dataclasses
import http.client
import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any

import yaml

from lab.environment import read_offload_settings
from lab.net import inside, run, run_ip
from lab.releases import list_build_variables
from lab.router import RANGE, Router, peer_name, socket_in, wait_until
from lab.wan.gateway import Nat
from lab.wan.network import Network, SiteHost
from tests.clusterset.node_port import NODE_PORT, serve_node_port
from tests.kube_nodes import MANIFEST, PORT, await_ready, read_rbac_rules
from tests.weave_py.router.cni.plugin import Plugin
from tests.weave_py.shared.kube_api.api_server import serving
from tests.weave_py.shared.kube_api.objects import Objects
from tests.weave_py.shared.kube_api.resources import Object, Resource
from weave_py.kubernetes.clusters.commands.changes import issue_token
from weave_py.kubernetes.clusters.names import GATEWAY_NAME, NAMESPACE, OBJECT_NAME, STATUS_PORT
from weave_py.kubernetes.clusters.secret import SETTINGS_KEY, ClusterSettings, Invitation, encode_settings
from weave_py.kubernetes.clusters.state import ClusterSetStatus, read_status
from weave_py.kubernetes.clusters.token import KEY_BYTES, MESH_ID_BYTES, SECRET_BYTES
from weave_py.kubernetes.plugin.gateway_objects import GatewayExposure, build_manifest

TIMEOUT_S = 60.0
# The routers' IPv6 prefix, and the part of it that pods use.
RANGE6, _PODS6 = "fd32::/64", "fd32::a20:0/108"
_ROUTER_ACCOUNT = "weave-net"
_CUSTOM_RESOURCES = (
    Resource("multicluster.x-k8s.io", "v1beta1", "serviceexports", "ServiceExport", status=True),
    Resource("multicluster.x-k8s.io", "v1beta1", "serviceimports", "ServiceImport", status=True),
)


@dataclass(eq=False)
class Node:
    """A node, with the CNI plugin of its router."""

    name: str
    host: SiteHost
    router: Router
    plugin: Plugin


@dataclass(eq=False)
class Pod:
    """A pod's network namespace, with its IPv4 address first."""

    name: str
    node: Node
    namespace: str
    addresses: tuple[str, ...]

    @property
    def address(self) -> str:
        return self.addresses[0]

    def run(self, *command: str, check: bool = True) -> str:
        """Run a command in the pod, and return its output."""
        return run(*inside(self.namespace, *command), check=check)


@dataclass(eq=False)
class GatewayPod(Pod):
    """A replica of the gateway."""

    process: subprocess.Popen[bytes]
    log_file: Path

    @property
    def log(self) -> str:
        return self.log_file.read_text(errors="replace")

    def request(self, path: str) -> tuple[int, str]:
        """Return the status and body from the gateway's listener; status 0 if it does not listen."""
        connection = http.client.HTTPConnection("127.0.0.1", STATUS_PORT)
        with contextlib.closing(connection), contextlib.suppress(ConnectionError):
            connection.sock = socket_in(self.namespace)
            connection.sock.settimeout(TIMEOUT_S)
            connection.sock.connect(("127.0.0.1", STATUS_PORT))
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()
        return 0, ""

    def read_report(self) -> Any:
        return json.loads(self.request("/report")[1])

    def read_metric(self, sample: str) -> float | None:
        """Return the value of a sample such as `weave_gateway_drops_total{reason="source"}`."""
        samples = (line.rpartition(" ") for line in self.request("/metrics")[1].splitlines())
        return next((float(value) for name, _, value in samples if name == sample), None)


class KubeCluster:
    """A cluster whose routers are starting. `api.objects` has its objects, and `settings` those of its Secret."""

    settings: ClusterSettings

    def __init__(
        self, name: str, network: Network, directory: Path, nodes: int, nat: Nat, variables: Mapping[str, str]
    ) -> None:
        self.name = name
        self.gateways: list[GatewayPod] = []
        # The release that further gateways run; None for this checkout.
        self.gateway_build: Path | None = None
        self.gateway_variables: dict[str, str] = {}
        self._network, self._directory, self._variables = network, directory, variables
        self._cleanup = contextlib.ExitStack()
        self._processes: list[subprocess.Popen[bytes]] = []
        first = network.add_host("node1", nat)
        hosts = [first, *(network.add_lan_host(f"node{number}", first) for number in range(2, nodes + 1))]
        self.nat_gateway = first.gateway
        listener = socket_in(self.nat_gateway.namespace)
        listener.bind((f"{self.nat_gateway.lan_prefix}.1", PORT))
        self.api = self._cleanup.enter_context(serving(sock=listener, objects=Objects(_CUSTOM_RESOURCES)))
        self._cleanup.callback(self._kill_processes)
        self._install_objects(hosts)
        self.nodes = [self._start_node(host) for host in hosts]
        self._cleanup.enter_context(serve_node_port(self.api.objects, [host.namespace for host in hosts]))

    # --- as `kubectl weave cluster` does ---

    def invite(self, *, via: Sequence[int] = (1,), gateways: Sequence[int] = (1,), **settings: Any) -> None:
        """Forward a public port to each of the nodes `via`. A cluster that has joined no other founds a mesh.

        `gateways` has the node of each replica, and `settings` are fields of `ClusterSettings`.
        """
        for number in via:
            match = f"iifname wan meta l4proto {{ tcp, udp }} th dport {NODE_PORT + number}"
            rule = f"{match} dnat to {self.nodes[number - 1].host.address}:{NODE_PORT}"
            run(*inside(self.nat_gateway.namespace, "nft", f"add rule ip gateway inbound {rule}"))
        addresses = tuple(f"{self.nodes[0].host.public}:{NODE_PORT + number}" for number in via)
        settings = {"addresses": addresses, "invitations": (Invitation(os.urandom(SECRET_BYTES)),), **settings}
        if self.gateways:
            self.change_settings(**settings)
        else:
            self._deploy_gateways(gateways, {"mesh_id": os.urandom(MESH_ID_BYTES), "secret": b"", **settings})

    def join(self, inviter: KubeCluster, *, gateways: Sequence[int] = (1,), **settings: Any) -> None:
        """Join the inviter's mesh. The arguments are those of `invite`."""
        token = dataclasses.asdict(issue_token(inviter.settings, inviter.settings.invitations[-1]))
        token["inviter_addresses"] = token.pop("addresses")
        self._deploy_gateways(gateways, token | settings)

    def restore_secret(self, original: KubeCluster) -> None:
        """Start a gateway with a backup of another cluster's Secret."""
        self.settings, metadata = original.settings, {"name": OBJECT_NAME, "namespace": NAMESPACE}
        backup = original.api.objects.get("secrets", OBJECT_NAME, NAMESPACE)["data"]
        self.api.objects.put("secrets", {"metadata": metadata, "data": backup})
        self.api.objects.put("configmaps", {"metadata": metadata})
        self.start_gateway(1)

    def change_settings(self, **changes: Any) -> None:
        """Write the next revision of the settings into the Secret."""
        self.settings = dataclasses.replace(self.settings, revision=self.settings.revision + 1, **changes)
        with self.api.objects.lock:
            secret = self.api.objects.get("secrets", OBJECT_NAME, NAMESPACE)
            secret["data"][SETTINGS_KEY] = encode_settings(self.settings)
            self.api.objects.put("secrets", secret)

    def _deploy_gateways(self, nodes: Sequence[int], settings: Mapping[str, Any]) -> None:
        pods = tuple(map(ip_network, (RANGE, _PODS6) if "IPALLOC_RANGE6" in self._variables else (RANGE,)))
        self.settings = ClusterSettings(self.name, os.urandom(KEY_BYTES), **{"pods": pods, **settings})
        metadata = {"name": OBJECT_NAME, "namespace": NAMESPACE}
        self.api.objects.put("secrets", {"metadata": metadata, "data": {SETTINGS_KEY: encode_settings(self.settings)}})
        self.api.objects.put("configmaps", {"metadata": metadata})
        for number in nodes:
            self.start_gateway(number)
            wait_until("a gateway is active", lambda: self.find_active() is not None, TIMEOUT_S, 0.05)

    # --- state ---

    def read_status(self) -> ClusterSetStatus | None:
        """Return what the active gateway has published."""
        return read_status(self.api.objects.get("configmaps", OBJECT_NAME, NAMESPACE))

    def await_status(self, what: str, check: Callable[[ClusterSetStatus], object]) -> None:
        wait_until(f"{self.name}: {what}", lambda: bool((status := self.read_status()) and check(status)), TIMEOUT_S)

    def find_active(self) -> GatewayPod | None:
        """Return the holder of the Lease."""
        holder = self.api.objects.get("leases", GATEWAY_NAME, NAMESPACE).get("spec", {}).get("holderIdentity")
        return next((gateway for gateway in self.gateways if gateway.name == holder), None)

    @property
    def active(self) -> GatewayPod:
        gateway = self.find_active()
        assert gateway is not None, f"no gateway of {self.name} holds the Lease"
        return gateway

    def translate(self, address: str) -> str:
        """Return the address under which other clusters see an address of this one."""
        status, own = self.read_status(), ip_address(address)
        assert status is not None
        alias = next(alias for alias in status.local.aliases if alias.version == own.version)
        return str(alias[int(own) & int(alias.hostmask)])

    # --- as the kubelet does ---

    def add_pod(self, name: str, node: int = 1, namespace: str = "default", **fields: Object) -> Pod:
        """Create a Pod with these further `labels` and `spec`, and attach a network namespace for it."""
        where = self.nodes[node - 1]
        _await_start(where.name, where.router.process, where.router.is_responding)
        await_ready(where.router)
        metadata = {"name": name, "namespace": namespace, "labels": fields.get("labels", {})}
        document: Object = {"metadata": metadata, "spec": {**fields.get("spec", {}), "nodeName": where.name}}
        self.api.objects.put("pods", document)
        netns = self._network.add_namespace(f"{self.name}-{name}")
        result = where.plugin.add(netns, netns, arguments=f"K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={name}")
        addresses = tuple(entry["address"].partition("/")[0] for entry in result["ips"])
        status = {"phase": "Running", "podIP": addresses[0], "podIPs": [{"ip": address} for address in addresses]}
        self.api.objects.put(
            "pods", document | {"status": status | {"conditions": [{"type": "Ready", "status": "True"}]}}
        )
        return Pod(name, where, netns, addresses)

    def start_gateway(self, node: int) -> GatewayPod:
        """Start a further replica, with the capabilities of the manifest, and wait until it listens."""
        template = self.api.objects.get("deployments", GATEWAY_NAME, NAMESPACE)["spec"]["template"]
        name = f"{GATEWAY_NAME}-{len(self.gateways) + 1}"
        pod = self.add_pod(name, node, NAMESPACE, labels=template["metadata"]["labels"], spec=template["spec"])
        capabilities = template["spec"]["containers"][0]["securityContext"]["capabilities"]["add"]
        limit = ("setpriv", "--bounding-set=-all" + "".join(f",+{each.lower()}" for each in capabilities))
        variables = {"POD_NAME": name, "NODE_NAME": pod.node.name, **self.gateway_variables}
        log_file = self._directory / f"{name}.log"
        process = self._spawn(
            inside(pod.namespace, *limit),
            ["gateway"],
            GATEWAY_NAME,
            variables,
            log_file,
        )
        gateway = GatewayPod(name, pod.node, pod.namespace, pod.addresses, process, log_file)
        self.gateways.append(gateway)
        _await_start(name, process, lambda: gateway.request("/healthz")[0] == 200)
        return gateway

    def delete_gateway(self, gateway: GatewayPod) -> None:
        """Stop a replica gracefully, and remove its pod."""
        gateway.process.send_signal(signal.SIGTERM)
        gateway.process.wait(TIMEOUT_S)
        gateway.node.plugin.delete(gateway.namespace, gateway.namespace)
        self.api.objects.remove("pods", gateway.name, NAMESPACE)

    def power_off(self, node: Node) -> None:
        """Unplug a node, and end its processes. Its objects stay as they are."""
        run_ip(node.host.namespace, "link set eth0 down")
        for process in (node.router.process, *(gateway.process for gateway in self.gateways if gateway.node is node)):
            assert process is not None
            process.kill()

    def close(self) -> None:
        self._cleanup.close()

    # --- installation ---

    def _install_objects(self, hosts: Sequence[SiteHost]) -> None:
        objects = self.api.objects
        for host in hosts:
            addresses = [{"type": "InternalIP", "address": host.address}]
            status = {"addresses": addresses, "conditions": [{"type": "Ready", "status": "True"}]}
            metadata = {"name": host.name, "labels": {"kubernetes.io/os": "linux"}}
            objects.put("nodes", {"metadata": metadata, "status": status})
        daemonset = next(item for item in yaml.safe_load_all(MANIFEST.read_text()) if item["kind"] == "DaemonSet")
        manifest = build_manifest(daemonset, GatewayExposure(port=NODE_PORT))
        plurals = {resource.kind: resource.plural for resource in objects.resources.values()}
        for item in (daemonset, *manifest):
            if item["kind"] in plurals:
                objects.put(plurals[item["kind"]], item)
        for account, rules in ((_ROUTER_ACCOUNT, read_rbac_rules()), (GATEWAY_NAME, [])):
            (self._directory / account).write_text(account)
            self.api.allow(account, account, [*rules, *_list_granted_rules(manifest, account)])

    def _start_node(self, host: SiteHost) -> Node:
        directory = self._directory / host.name
        directory.mkdir()
        run(*inside(host.namespace, "sysctl", "-q", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1"))
        variables = {
            "HOSTNAME": host.name,
            "INIT_CONTAINER": "true",
            "HOST_ROOT": "",
            "DB_PREFIX": str(directory / "weave"),
            "WEAVE_SOCKET": str(directory / "socket"),
            "WEAVE_MTU": "1376",
            "WEAVE_PASSWORD_OPTIONAL": "1",
            "EXPECT_NPC": "0",
            "EXTRA_ARGS": f"--name {peer_name(host.number)}",
            **read_offload_settings(),
            **self._variables,
        }
        router = Router(host, directory, ipam=RANGE)
        router.process = self._spawn(inside(host.namespace), [], _ROUTER_ACCOUNT, variables, directory / "weaver.log")
        return Node(host.name, host, router, Plugin(directory, directory / "socket", directory / "spool", patience=60))

    def _spawn(
        self, prefix: Sequence[str], arguments: Sequence[str], account: str, variables: Mapping[str, str], log: Path
    ) -> subprocess.Popen[bytes]:
        """Start `weave-kube` with the token of a service account."""
        inherited = {name: os.environ[name] for name in ("PATH", "PYTHONPATH", "HOME", "LANG") if name in os.environ}
        api = {"WEAVE_KUBE_API": self.api.url, "WEAVE_KUBE_TOKEN_FILE": str(self._directory / account)}
        build = self.gateway_build if account == GATEWAY_NAME else None
        command = [
            *prefix,
            "env",
            *list_build_variables(build),
            sys.executable,
            "-m",
            "weave_py.programs.kube",
            *arguments,
        ]
        with log.open("ab") as output:
            process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env={**inherited, **api, **variables},
                start_new_session=True,
            )
        self._processes.append(process)
        return process

    def _kill_processes(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait()


def _await_start(name: str, process: subprocess.Popen[bytes] | None, is_responding: Callable[[], bool]) -> None:
    assert process is not None
    wait_until(f"{name} starts", lambda: process.poll() is not None or is_responding(), TIMEOUT_S, 0.05)
    assert process.poll() is None, f"{name} has exited"


def _list_granted_rules(manifest: Sequence[Object], account: str) -> list[Object]:
    """Return the rules that the manifest binds to a service account, as `ApiServer.allow` takes them."""
    roles = {(item["kind"], item["metadata"]["name"]): item for item in manifest}
    return [
        rule | ({"namespace": NAMESPACE} if binding["kind"] == "RoleBinding" else {})
        for binding in manifest
        if any(subject["name"] == account for subject in binding.get("subjects", ()))
        for rule in roles[binding["roleRef"]["kind"], binding["roleRef"]["name"]]["rules"]
    ]
