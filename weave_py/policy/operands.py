"""Translates the workloads, Services and DNS names in `weave npc explain` into the pods and addresses of its queries.

shop/front  shop/db  5432/TCP              without such a pod, a workload as `flows` prints it, or else a Service
shop/front  service:shop/db  80            the pods of a Service, at the target of this port
shop/front  'example.org (192.0.2.1)'  443 an address, as if the source had looked this name up
"""

import asyncio
import contextlib
import copy
import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from weave_py.policy.explain.query import BACKEND, QueryError
from weave_py.policy.fetched_pods import fetch_pod
from weave_py.policy.flows.evaluation import WorkloadIndex
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import Pod, pack_address
from weave_py.policy.names.patterns import list_covering_patterns
from weave_py.policy.service_lookup import list_services
from weave_py.policy.timing import TIMING
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.kube_api.resource import Object

SERVICE = "service:"
# `flows` and `explain` print an address after a name.
_NAME_WITH_ADDRESS = re.compile(r"(?:node |cluster )?(\S+) \((\S+)\)")
_POD_NAME = re.compile(r"[a-z0-9-]+/[a-z0-9][a-z0-9.-]*")
_MAX_COMBINATIONS = 32


class Operands(NamedTuple):
    """Arguments for `parse_queries`, with a note for each translation."""

    source: str
    destination: str
    port: str
    notes: tuple[str, ...] = ()
    name: str = ""  # the DNS name of the destination


async def add_undescribed_pods(model: Model, client: KubeClient, *arguments: str) -> Model:
    """Return a model with the named pods that have not started or have finished, which no node describes."""
    names = () if model.watched_nodes is None else (one.removeprefix(BACKEND) for one in arguments)
    for key in map(_make_key, filter(_POD_NAME.fullmatch, names)):
        if key[0] in model.namespaces and key not in model.pods:
            with contextlib.suppress(KubeError, TimeoutError):
                if (pod := await fetch_pod(client, key)) and (pod.finished or not pod.addresses):
                    model = copy.copy(model)
                    model.pods = {**model.pods, key: pod}
    return model


async def expand_operands(model: Model, client: KubeClient, given: Operands) -> list[Operands]:
    """Return a query for each combination of pods that the policies distinguish. Raises QueryError."""
    (_, source), (name, destination) = map(_split_name, (given.source, given.destination))
    notes: list[str] = []
    sources = _expand_workload(model, source, notes) or [source]
    port = given.port.removesuffix(" (IPv6)")
    key = destination.removeprefix(BACKEND)
    targets = [(destination.removesuffix(key) + pod, port) for pod in _expand_workload(model, key, notes, sources)]
    if not targets and "/" in key and _make_key(key) not in model.pods:
        targets = await _expand_service(model, client, key.removeprefix(SERVICE), port, notes)
    if name:
        notes.append(f"this assumes that the source has got that address for {name} from a trusted DNS server")
    found = [
        Operands(one, *target, tuple(notes), name) for one in sources for target in targets or [(destination, port)]
    ]
    if len(found) > _MAX_COMBINATIONS:
        raise QueryError(f"the policies distinguish {len(found)} pairs of these pods: name one pod")
    return found


def assume_lookup(model: Model, operands: Operands) -> Model:
    """Return a model that has learned the destination's address for its name."""
    if not (operands.name and (address := pack_address(operands.destination))):
        return model
    model, patterns = copy.copy(model), list_covering_patterns(operands.name.lower().removesuffix("."))
    model.learned = {**model.learned, **dict.fromkeys(patterns, frozenset({address}))}
    return model


def _split_name(argument: str) -> tuple[str, str]:
    """Return the DNS name that precedes an address, or "", and the rest. Raises QueryError."""
    if argument == "world":
        raise QueryError("'world' stands for outside addresses that were not recorded: name one")
    if not (match := _NAME_WITH_ADDRESS.fullmatch(argument)):
        return "", argument
    name, address = match.groups()
    is_dns_name = argument.startswith(f"{name} (") and not {"/", ":"}.intersection(name)
    # The first address of a joined cluster's alias stands for all.
    return name if is_dns_name else "", address.partition("/")[0]


def _make_key(name: str) -> tuple[str, str]:
    namespace, _, own_name = name.partition("/")
    return namespace, own_name


def _expand_workload(model: Model, name: str, notes: list[str], others: Iterable[str] = ()) -> list[str]:
    """Return pods of a workload; none if the name is a pod's, or no workload's."""
    if (key := _make_key(name)) in model.pods:
        return []
    workloads = WorkloadIndex(model).list_workloads(key[0])
    pods = [pod for workload, its in workloads.items() if workload.name == key[1] for pod in its]
    if chosen := _choose_pods(model, pods, others):
        notes.append(f"the workload {name} is represented by one pod of each kind that the policies distinguish")
    return list(map(str, chosen))


def _choose_pods(model: Model, pods: Iterable[Pod], others: Iterable[str] = ()) -> list[Pod]:
    running = [pod for pod in pods if pod.addresses and not (pod.finished or pod.is_lingering)]
    # A pod always reaches itself, so a replica that is not among the `others` says more.
    running.sort(key=lambda pod: str(pod) in others)
    return sorted(WorkloadIndex(model).drop_equivalent(running, model, model), key=str)


async def _expand_service(
    model: Model, client: KubeClient, name: str, port: str, notes: list[str]
) -> list[tuple[str, str]]:
    """Return backends of a Service, each with its target port. Raises QueryError."""
    key = _make_key(name)
    # This test comes first, since the model may be limited to one namespace.
    service = await _fetch_service(client, key) if key[0] in model.namespaces else None
    if service is None:
        raise QueryError(f"no pod, running workload or Service {name} is known")
    spec = service.get("spec") or {}
    selector = (spec.get("selector") or {}).items()
    pods = (model.pods[one] for one in sorted(model.pods_in.get(key[0], ())))
    chosen = _choose_pods(model, (pod for pod in pods if selector and selector <= pod.labels.items()))
    if not chosen:
        raise QueryError(f"the Service {name} selects no running pod: name the address of an endpoint")
    if (target := next(_list_target_ports(spec, port), None)) is None:
        ports = ", ".join(f"{one['port']}/{one.get('protocol', 'TCP')}" for one in spec.get("ports") or ())
        raise QueryError(f"the Service {name} has no port {port}; it has {ports or 'none'}")
    notes.append(f"the Service {name} is represented by one pod of each kind that the policies distinguish")
    return [(f"{BACKEND}{pod}", target) for pod in chosen]


async def _fetch_service(client: KubeClient, key: tuple[str, str]) -> Object | None:
    try:
        async with asyncio.timeout(TIMING.service_list_timeout):
            async for service in list_services(client):
                if (service["metadata"]["namespace"], service["metadata"]["name"]) == key:
                    return service
    except (KubeError, TimeoutError) as error:
        reason = str(error) or "the API server did not answer in time"
        raise QueryError(
            f"no pod or workload {'/'.join(key)} is known, and Services cannot be read: {reason}"
        ) from None
    return None


def _list_target_ports(spec: Object, port: str) -> Iterator[str]:
    number, _, protocol = port.partition("/")
    for one in spec.get("ports") or ():
        its_protocol = one.get("protocol", "TCP")
        if number == one.get("name") or (number, protocol.upper() or "TCP") == (str(one["port"]), its_protocol):
            yield f"{one.get('targetPort', one['port'])}/{its_protocol}"
