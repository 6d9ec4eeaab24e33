"""What the report's `Router` reads for scrapes and for the doctor."""

import asyncio
from unittest.mock import MagicMock, Mock

import pytest

from mesh.base.names import PeerName
from mesh.overlay.mac import MacTable
from weave_py.router.links.router_report import build_fields
from weave_py.shared.runtime.component import Detail


@pytest.mark.parametrize("count", [3, 300])
@pytest.mark.parametrize("detail", [Detail.BRIEF, Detail.COUNTERS, Detail.FULL])
def test_only_the_full_report_looks_up_mac_addresses(count, detail):
    look_up, datapaths = Mock(return_value=0.0), MagicMock(report=dict)
    macs = datapaths.frames.macs = MacTable(PeerName(1), seen=look_up)
    for number in range(count):
        macs.learn_remote(number.to_bytes(6), PeerName(2), 0.0)

    async def build():
        return build_fields(MagicMock(), datapaths, detail)

    fields = asyncio.run(build())
    assert fields["MACCount"] == count and fields["lists"] == (detail is Detail.FULL)
    assert len(fields["MACs"] or ()) == look_up.call_count == (count if detail is Detail.FULL else 0)
