"""Records, pods and a node's recording, for the tests of flows."""

import asyncio
from ipaddress import ip_address
from types import SimpleNamespace
from typing import Any

import pytest

from weave_py.policy.commands import flows as commands
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.flows import wire
from weave_py.policy.flows.attribution import FlowAttribution
from weave_py.policy.flows.counters import Sighting
from weave_py.policy.flows.evaluation import PolicySet
from weave_py.policy.flows.gathering import NodeReport
from weave_py.policy.flows.history import Coverage, FlowHistory
from weave_py.policy.flows.records import EndpointKind, FlowEndpoint, FlowKey, FlowRecord
from weave_py.policy.flows.requests import FlowRequests
from weave_py.policy.kinds import NETWORK_POLICY
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import Pod

NOW = 1_800_000_000.0
TCP, UDP = 6, 17


def pack(address: str) -> bytes:
    return ip_address(address).packed


def make_endpoint(text: str) -> FlowEndpoint:
    """`NAMESPACE/NAME` is a workload with the label `app`; anything else is an address."""
    namespace, slash, name = text.partition("/")
    if not slash:
        return FlowEndpoint(EndpointKind.ADDRESS, address=pack(text))
    return FlowEndpoint(EndpointKind.WORKLOAD, namespace, name, (("app", name),))


def make_record(
    source: str | FlowEndpoint,
    destination: str | FlowEndpoint,
    port: int = 80,
    *,
    protocol: int = TCP,
    denied: bool = False,
    provisional: bool = False,
    count: int = 1,
    at: float = NOW,
    **details: Any,
) -> FlowRecord:
    ends = [make_endpoint(end) if isinstance(end, str) else end for end in (source, destination)]
    addresses = [end.address or pack(f"10.32.0.{number}") for number, end in enumerate(ends, 1)]
    key = FlowKey(*ends, 4, protocol, port, denied, provisional)
    return FlowRecord(key, port, port, count, at, at, *addresses, **details)


def make_page(node: str, records: list[FlowRecord], **fields: Any) -> dict[str, Any]:
    return {
        "node": node,
        "run": 1,
        "next": 0,
        "since": NOW,
        "counts_untracked": True,
        **wire.encode_table(records),
        **fields,
    }


def make_pod(name: str, address: str, node: str = "n1", labels: dict[str, str] | None = None, **fields: Any) -> Pod:
    """`name` is `NAMESPACE/NAME`. The label `app` is the name up to its first dash, unless labels are given."""
    namespace, _, own_name = name.partition("/")
    labels = {"app": own_name.partition("-")[0]} if labels is None else labels
    addresses = (pack(address),) if address else ()
    fields = {"host_network": False, "finished": False, "ports": (), **fields}
    return Pod((namespace, own_name), f"uid of {name}", "", labels, addresses, node, **fields)


def make_model(*pods: Pod) -> Model:
    model = Model()
    for pod in pods:
        model.set_namespace(pod.namespace, {"kubernetes.io/metadata.name": pod.namespace})
        model.put_pod(pod)
    return model


def make_policy(name: str, spec: dict[str, Any], **metadata: Any) -> dict[str, Any]:
    metadata = {"name": name, "namespace": "shop", **metadata}
    return {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec}


class Recording:
    """What one node records, without a kernel."""

    def __init__(self, model: Model, node: str = "n1", names: dict[str, tuple[str, ...]] | None = None) -> None:
        self.model = model
        self.history = FlowHistory(Coverage(NOW))
        known = {pack(address): found for address, found in (names or {}).items()}
        policies = PolicySet(model, Options())
        self.attribution = FlowAttribution(node, policies, self.history, lambda address: known.get(address, ()))
        self.attribution.owners.update(model.pods, NOW)
        model.take_dirty()

    def commit(self, at: float) -> bool:
        return self.attribution.owners.update(self.model.take_dirty().pods, at)

    def apply(self, policy: dict[str, Any]) -> None:
        NETWORK_POLICY.apply(self.model, policy)

    def see(
        self, source: str, destination: str, port: int = 80, *, denied: bool = False, packets: int = 1, at: float = NOW
    ) -> None:
        self.attribution.add_sighting(Sighting(pack(source), pack(destination), TCP, port, denied, packets, at))

    @property
    def records(self) -> list[FlowRecord]:
        return list(self.history.records.values())

    def list_pairs(self) -> list[tuple[str, str]]:
        return [(str(record.key.source), record.describe_destination()) for record in self.records]


def run_command(
    monkeypatch: pytest.MonkeyPatch,
    model: Model,
    records: list[FlowRecord],
    *operands: str,
    controllers: Any = (),
    service: Any = None,
    slices: Any = (),
    changed: str = "2020-01-01T00:00:00Z",
    since: str = "",
) -> int:
    """Run `try` or `learn` in a cluster with these names and selectors of controllers."""
    controller: Any = SimpleNamespace(model=model, synced=True)

    listed = []

    async def list_services(resource: Any, *_: object, **options: object) -> dict[str, Any]:
        assert resource not in listed, "one command lists a resource once"
        listed.append(resource)
        if isinstance(service, Exception):
            raise service
        writes = [{"time": changed, "fieldsV1": {"f:spec": {}}}, {"time": "2100-01-01T00:00:00Z", "fieldsV1": {}}]
        services = [{"metadata": {"namespace": "shop", "name": "web", "managedFields": writes}, "spec": service or {}}]
        return {"metadata": {}, "items": services if resource.plural == "services" else slices}

    requests = FlowRequests(controller, Options(), None, SimpleNamespace(list=list_services))
    fixed = {"unenforced": [], "selectors": {"controllers": controllers}}

    def answer(request: dict[str, Any]) -> object:
        return fixed[request["ask"]] if request["ask"] in fixed else asyncio.run(requests.answer(request))

    monkeypatch.setattr(commands, "send_request", answer)
    monkeypatch.setattr(commands, "_fetch_flows", lambda *_: (records, [NodeReport("n1", since=NOW)]))
    return commands.run_subcommand(operands, commands.FlowOptions(False, False, "", since, False, ""))
