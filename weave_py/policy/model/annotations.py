"""Parses the annotations that extend policies. An invalid one allows nothing, and leaves the policy enforced."""

from collections.abc import Mapping
from typing import Any

from weave_py.policy.model.errors import PolicyError
from weave_py.policy.model.traffic import ALL_PORTS, PortRange, Protocol
from weave_py.policy.names.patterns import parse_pattern

ANNOTATION_PREFIX = "weave.works/"
AUDIT = "weave.works/audit"
EGRESS_NAMES = "weave.works/egress-names"
# Each name costs two sets and two rules on every node that has a pod of the policy.
MAX_EGRESS_NAMES = 100


def list_unknown_annotations(metadata: Mapping[str, Any]) -> list[str]:
    """The faults of misspelt annotations. They would enforce a policy that is meant for audit, or lose its names."""
    return [
        f"{key}: unknown annotation, which has no effect; policies have {AUDIT} and {EGRESS_NAMES}"
        for key in metadata.get("annotations") or {}
        if key.startswith(ANNOTATION_PREFIX) and key not in (AUDIT, EGRESS_NAMES)
    ]


def parse_audit(metadata: Mapping[str, Any], faults: list[str]) -> bool:
    """Whether a policy is only audited. An invalid value is added to `faults`."""
    value = (metadata.get("annotations") or {}).get(AUDIT, "false")
    word = str(value).strip().lower()
    if word not in ("true", "false"):
        faults.append(f'{AUDIT}: {value!r} is neither "true" nor "false"; the policy is enforced')
    return word == "true"


def parse_egress_names(metadata: Mapping[str, Any]) -> dict[PortRange | None, list[str]]:
    """The name patterns for each port; None stands for all protocols. Raises PolicyError."""
    entries = str((metadata.get("annotations") or {}).get(EGRESS_NAMES) or "").replace(",", " ").split()
    if len(entries) > MAX_EGRESS_NAMES:
        raise PolicyError(f"{len(entries)} entries, but at most {MAX_EGRESS_NAMES} are allowed")
    patterns: dict[PortRange | None, list[str]] = {}
    for entry in entries:
        name, colon, port = entry.partition(":")
        try:
            pattern = parse_pattern(name)
        except ValueError as error:
            raise PolicyError(str(error)) from None
        patterns.setdefault(_parse_name_port(port, entry) if colon else None, []).append(pattern)
    return patterns


def _parse_name_port(text: str, entry: str) -> PortRange:
    if (port := parse_port(text)) is None:
        raise PolicyError(f"{entry!r} is not NAME, NAME:PORT, or NAME:PORT/PROTOCOL with tcp, udp or sctp")
    return port


def parse_port(text: str) -> PortRange | None:
    """Parse `443` or `53/udp`; None if the text is neither."""
    number, slash, name = text.partition("/")
    protocol = Protocol.__members__.get(name.upper()) if slash else Protocol.TCP
    if protocol is None or not (number.isdecimal() and len(number) <= 5 and 1 <= int(number) <= ALL_PORTS[1]):
        return None
    return PortRange(protocol, int(number), int(number))
