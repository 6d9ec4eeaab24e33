"""Records an Event on each pod of this node that runs although an annotation is not applied as written.

The CNI plugin can only refuse a pod. It must not do so for annotations with which pods started under Weave Net and
earlier releases, and it is not called for pods with hostNetwork or for later changes.
"""

import contextlib
import itertools
import re
from collections.abc import Iterator, Mapping
from functools import partial
from ipaddress import ip_address, ip_network
from typing import Any

from weave_py.cni.annotations import BANDWIDTH, DNS_NAMES, IP, KNOWN_KEYS, SUBNET, split_list, suggest_key
from weave_py.cni.fields import quote_value
from weave_py.cni.options import MAX_RATE_BITS_PER_S, MIN_RATE_BITS_PER_S
from weave_py.kube.client import KubeClient
from weave_py.kube.config import ApiConfig
from weave_py.kube.events import EventRecorder
from weave_py.kube.resource import PODS, Object
from weave_py.kube.watch import Applied, watch

_MAX_EVENTS_PER_POD = 8
# Source: Kubernetes API reference, "Quantity".
_QUANTITY = re.compile(r"\+?((?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?)(?:([kKMGTPE])(i?))?", re.ASCII)


async def report_unapplied_annotations(config: ApiConfig, node: str, events: EventRecorder, *, has_dns: bool) -> None:
    """Watch the node's pods until cancelled. `has_dns` tells whether the router registers their names."""
    trim, query = partial(_trim_pod, has_dns=has_dns), {"fieldSelector": f"spec.nodeName={node}"}
    async with KubeClient(config) as client, contextlib.aclosing(watch(client, PODS, trim, query=query)) as updates:
        async for update in updates:
            match update:
                case Applied({"metadata": meta, "problems": problems}):
                    for text in problems:
                        events.record_pod_event(
                            meta["namespace"], meta["name"], meta["uid"], "AnnotationNotApplied", text
                        )


def _trim_pod(pod: Mapping[str, Any], *, has_dns: bool) -> Object | None:
    """Reduce a Pod to its identity and problems, so that the watch reports it only when those change."""
    problems = list(itertools.islice(find_unapplied_annotations(pod, has_dns=has_dns), _MAX_EVENTS_PER_POD))
    if not problems or pod.get("status", {}).get("phase") in ("Succeeded", "Failed"):
        return None
    return {
        "metadata": {key: pod["metadata"].get(key, "") for key in ("name", "namespace", "uid")},
        "problems": problems,
    }


def find_unapplied_annotations(pod: Mapping[str, Any], *, has_dns: bool) -> Iterator[str]:
    """Yield a line with the key and the remedy for each such annotation."""
    is_on_host = pod.get("spec", {}).get("hostNetwork")
    for key, text in sorted((pod["metadata"].get("annotations") or {}).items()):
        if key == DNS_NAMES:
            # With WeaveDNS, `names` reports wrong names.
            if not has_dns:
                remedy = "set the Helm value dns.enabled, or run 'kubectl weave dns enable'"
                yield f"annotation {key} has no effect while WeaveDNS is off: {remedy}"
        elif key in BANDWIDTH.values():
            rate = _parse_quantity(text)
            if not is_on_host and rate and not MIN_RATE_BITS_PER_S <= rate <= MAX_RATE_BITS_PER_S:
                remedy = "give 64k to 34G bits a second"
                yield f"annotation {key} {quote_value(text)} is out of range, so the nearest limit applies: {remedy}"
        elif key not in KNOWN_KEYS:
            if remedy := suggest_key(key):
                yield f"annotation {quote_value(key)} is unknown and has no effect: {remedy}, or remove it"
        elif is_on_host:
            yield f"annotation {key} has no effect with hostNetwork: remove one of them"
        elif key in (IP, SUBNET) and _has_other_address(pod, text):
            remedy = "recreate the pod; if that does not help, read the log of weave-init on its node"
            yield f"annotation {key} {quote_value(text)} did not determine the pod's address: {remedy}"


def _parse_quantity(text: str) -> float | None:
    match = _QUANTITY.fullmatch(text)
    if match is None:
        return None
    exponent = "KMGTPE".index(match[2].upper()) + 1 if match[2] else 0
    return float(match[1]) * (1024.0 if match[3] else 1000.0) ** exponent


def _has_other_address(pod: Mapping[str, Any], text: str) -> bool:
    """Whether the pod has an address that is not among the requested ones of its family."""
    addresses = [ip_address(entry["ip"]) for entry in pod.get("status", {}).get("podIPs") or () if entry.get("ip")]
    try:
        networks = list(map(ip_network, split_list(text)))
    except ValueError:
        return bool(addresses)
    return any(one.version == network.version and one not in network for one in addresses for network in networks)
