"""Encodes and parses a node's *description* of a pod: what the nodes of a large cluster learn instead of its Pod.

A description is a `Pod` with only the fields that other nodes use. What the replicas of a workload have in common is
a *template*, which is sent once for each node, and kept once in memory. The parser refuses characters and ports that no
Pod can have. Source: docs/protocol/extensions.md, "Owners".
"""

import json
import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from hashlib import blake2b
from ipaddress import ip_address
from sys import intern
from weakref import WeakValueDictionary

from weave_py.policy.model.objects import HostPort, Pod, PodAddresses, PodKey, Probe, parse_addresses
from weave_py.policy.model.policy import NamedPort
from weave_py.policy.model.traffic import ALL_PORTS, Protocol

# The key of a template's row begins with this.
TEMPLATE_MARK = "#"
# This replaces the addresses in the row of a pod that has only a status. 0.4.0 ignores such a row.
NO_SANDBOX = "-"
# These limit the indexes that one node can fill.
MAX_DESCRIPTIONS, _MAX_TEMPLATE_BYTES = 1024, 8192
# No tenant can find labels whose template has the key of another pod's.
_DIGEST_BYTES = 12
_LABEL_TEXT = re.compile(r"[A-Za-z0-9._/-]*")
_POD_KEY = re.compile(r"[a-z0-9-]{1,63}/[a-z0-9.-]{1,253}(~[A-Za-z0-9._-]*)?")
_TIMESTAMP = re.compile(r"(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ)?")


@dataclass(frozen=True, slots=True, weakref_slot=True)
class Template:
    """What replicas have in common, as a pod without an identity."""

    pod: Pod


_templates: WeakValueDictionary[str, Template] = WeakValueDictionary()


def describe_pod(pod: Pod, entry: PodAddresses | None) -> Pod | None:
    """Return the description of a local pod; None if it has no address. `entry` is missing without a CNI ADD.

    Raises ValueError if its labels and named ports exceed a template.
    """
    addresses = pod.addresses if entry is None else entry.addresses
    if pod.finished or not addresses:
        return None
    probes = tuple(map(_make_probe, sorted(pod.probed_ports)))
    whole = replace(
        pod, addresses=addresses, probes=probes, is_terminating=False, lacks_sandbox=entry is None, is_described=True
    )
    # No rule depends on the other ports.
    for described in (whole, replace(whole, tcp_ports=(), host_ports=(), probes=())):
        if len(encode_template(described)[1]) <= _MAX_TEMPLATE_BYTES:
            return described
    raise ValueError(f"its labels and named ports exceed {_MAX_TEMPLATE_BYTES} bytes")


def encode_template(pod: Pod) -> tuple[str, str]:
    """Return the key and the text of the row with a pod's template."""
    fields = (
        pod.labels,
        [(named.name, named.protocol, number) for named, number in pod.ports],
        pod.tcp_ports,
        [(*one[:3], one.address and str(ip_address(one.address))) for one in pod.host_ports],
        sorted(pod.probed_ports),
        pod.host_network,
        pod.is_static,
    )
    text = json.dumps(fields, separators=(",", ":"), sort_keys=True)
    return _make_template_key(text), text


def _make_template_key(text: str) -> str:
    return TEMPLATE_MARK + blake2b(text.encode(), digest_size=_DIGEST_BYTES).hexdigest()


def parse_template(key: str, text: str) -> Template:
    """Parse a template's row. Raises ValueError."""
    if key != _make_template_key(text):
        raise ValueError("the template does not have this digest")
    if template := _templates.get(text):
        return template
    if len(text) > _MAX_TEMPLATE_BYTES:
        raise ValueError("the template is too long")
    try:
        template = _templates[text] = Template(_parse_template_fields(text))
    except (TypeError, AttributeError, RecursionError) as error:
        raise ValueError(f"invalid template: {error}") from None
    return template


def _parse_template_fields(text: str) -> Pod:
    labels, ports, tcp_ports, host_ports, probed_ports, host_network, is_static = json.loads(text)
    return Pod(
        key=("", ""),
        uid="",
        created="",
        labels={_check_text(key): _check_text(value) for key, value in labels.items()},
        addresses=(),
        node="",
        host_network=bool(host_network),
        finished=False,
        ports=tuple(
            {NamedPort(_check_text(name), Protocol(kind)): _check_port(port) for name, kind, port in ports}.items()
        ),
        host_ports=tuple(
            HostPort(Protocol(kind), _check_port(port), _check_port(target), parse_addresses([on])[0] if on else None)
            for kind, port, target, on in host_ports
        ),
        probes=tuple(_make_probe(_check_port(port)) for port in probed_ports),
        is_static=bool(is_static),
        tcp_ports=tuple(map(_check_port, tcp_ports)),
        is_described=True,
    )


def parse_description(
    key: PodKey, node: str, fields: list[str], entry: PodAddresses | None, templates: Mapping[str, Template]
) -> Pod:
    """Parse the fields of a pod's row. `entry` has the first three, if the pod has a sandbox. Raises ValueError."""
    uid, sandbox, status, digest, created = fields[:5]
    template = templates.get(TEMPLATE_MARK + digest)
    if not (template and _POD_KEY.fullmatch("/".join(key)) and _TIMESTAMP.fullmatch(created)):
        raise ValueError("invalid description")
    _check_text(uid)
    if entry is None:
        if sandbox != NO_SANDBOX:
            raise ValueError("invalid addresses")
        addresses = parse_addresses(status.split(","))
    else:
        uid, addresses = entry.uid, entry.addresses
    return replace(
        template.pod, key=key, uid=uid, created=created, addresses=addresses, node=node, lacks_sandbox=entry is None
    )


def _make_probe(port: int) -> Probe:
    """Only a pod's own node needs the schedule of its probes."""
    return Probe(port, math.inf, 0)


def _check_text(text: str) -> str:
    if not _LABEL_TEXT.fullmatch(text):
        raise ValueError(f"invalid label or name {text!r}")
    return intern(text)


def _check_port(number: object) -> int:
    if type(number) is not int or not 0 < number <= ALL_PORTS[1]:
        raise ValueError(f"invalid port {number!r}")
    return number
