"""Conflicts between exports are resolved as KEP-1645 says."""

from typing import Any

import pytest

from weave_py.kubernetes.clusters.services.merge import merge_sources
from weave_py.kubernetes.clusters.services.model import Export, ExportedPort, ServiceSpec, Source

HTTP, ADMIN = ExportedPort("http", "TCP", 80), ExportedPort("admin", "TCP", 81)
OLDEST = Export(1, ServiceSpec(ports=(HTTP, ADMIN), affinity_s=60))


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"ports": (ADMIN, HTTP)}, "NoConflicts"),
        ({"ports": (HTTP._replace(number=8000), ADMIN._replace(name="other"))}, "PortConflict"),
        ({"headless": True}, "TypeConflict"),
        ({"affinity_s": 0}, "SessionAffinityConflict"),
        ({"affinity_s": 61}, "SessionAffinityConfigConflict"),
        ({"internal_policy": "Local"}, "InternalTrafficPolicyConflict"),
        ({"distribution": "PreferClose"}, "TrafficDistributionConflict"),
        ({"labels": (("a", "b"),)}, "LabelsConflict"),
        ({"annotations": (("a", "b"),)}, "AnnotationsConflict"),
    ],
)
def test_oldest_export_wins_a_conflict_with_its_reason(change: dict[str, Any], reason: str) -> None:
    fields = change if change.keys() <= set(Export._fields) else {"spec": OLDEST.spec._replace(**change)}
    merged = merge_sources([Source("east", OLDEST._replace(created=2, **fields), {}), Source("west", OLDEST, {})])
    assert merged is not None
    assert (merged.export, merged.conflict.reason) == (OLDEST, reason)


def test_ports_and_families_are_united_in_the_order_of_names_if_exports_are_equally_old() -> None:
    quic = ExportedPort("quic", "UDP", 80)
    other = Export(1, OLDEST.spec._replace(ports=(quic, HTTP), families=("IPv6",)))
    merged = merge_sources([Source("west", OLDEST, {}), Source("east", other, {})])
    assert merged is not None
    assert merged.export.spec == other.spec._replace(ports=(quic, HTTP, ADMIN), families=("IPv6", "IPv4"))
    assert merged.conflict.reason == "PortConflict,IPFamilyConflict"
