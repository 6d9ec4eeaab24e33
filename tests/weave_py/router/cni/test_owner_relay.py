"""When the router passes other nodes' rows on to weave-npc."""

from unittest.mock import Mock

import pytest

from mesh.base.names import PeerName
from weave_py.router.cni.owner_relay import OwnerRelay


@pytest.mark.parametrize(("is_sparse", "lines_per_write"), [(False, [1, 1, 1, 1]), (True, [1, 2, 1])])
async def test_changes_of_a_sparse_mesh_are_batched_unless_they_follow_a_pause(is_sparse, lines_per_write):
    relay = OwnerRelay(PeerName(1), Mock(is_sparse=is_sparse), "unused")
    relay._writer = writer = Mock(is_closing=lambda: False, transport=Mock(get_write_buffer_size=int))
    for number in range(3):
        relay._forward_changes(PeerName(2), {"pod": str(number)})
    relay._send_batch()
    relay._send_batch()
    relay._forward_changes(PeerName(2), {"pod": ""})
    assert [call.args[0].count(b"\n") for call in writer.write.call_args_list] == lines_per_write
