"""How the status texts and the metrics show the kinds of links."""

import pytest

from tests.weave_py.shared.runtime.paths import BEHIND_NAT, ESTABLISHED, FAILED, WITHDRAWN, make_path, make_report
from weave_py.shared.runtime.metrics import list_families
from weave_py.shared.runtime.status_text import format_connections


@pytest.mark.parametrize(
    ("row", "paths", "remark"),
    [
        (ESTABLISHED, [make_path("direct")], ""),
        (FAILED, [make_path("none", Reason="no TCP connection can be made")], ""),
        (ESTABLISHED, [WITHDRAWN], " (relayed via hub: UDP is not answered)"),
        (
            ESTABLISHED,
            [WITHDRAWN | {"InsteadOf": "far"}],
            " (relayed via hub in preference to far: UDP is not answered)",
        ),
        (
            FAILED,
            [BEHIND_NAT, BEHIND_NAT | {"NickName": "c\n"}],
            " (b is relayed via hub: hole punching failed; c\\n is relayed via hub: hole punching failed)",
        ),
    ],
    ids=["direct", "unreachable", "withdrawn", "near relay", "two peers behind one gateway"],
)
def test_relay_is_named_after_the_fields_that_scripts_read(row, paths, remark):
    plain = format_connections(make_report(row)).removesuffix("\n")
    assert format_connections(make_report(row, *paths)) == f"{plain}{remark}\n"


def test_metrics_count_the_kinds_and_name_causes_and_losses():
    report = make_report(ESTABLISHED, BEHIND_NAT, make_path("direct", Peer="00:00:00:00:00:03", Loss=0.1))
    samples = {family.name: [sample[1:] for sample in family.samples] for family in list_families(report, ())}
    assert {labels["kind"]: count for labels, count in samples["weave_paths"] if count} == {"direct": 1, "relayed": 1}
    labels = {"peer": "00:00:00:00:00:02", "kind": "relayed", "via": "hub", "cause": "nat"}
    assert samples["weave_path_info"] == [(labels, 1)]
    assert samples["weave_link_loss_ratio"] == [({"peer": "00:00:00:00:00:03"}, 0.1)]
