"""What a write of the queue's table announces."""

import contextlib
import logging
from unittest.mock import Mock, patch

from linux.netlink.codec import NFGENMSG_SIZE, parse_attributes
from linux.nft.events import watch_tables
from linux.nft.readback import parse_elements
from linux.nft.ruleset import NEWELEMENT
from tests.namespaces import namespace, within
from weave_py.policy.names.queue_table import TABLE, QueueTable
from weave_py.policy.names.service import EgressNames

PODS, SERVERS = ([bytes((10, network, 0, host)) for host in (1, 2, 3)] for network in (32, 96))


def test_older_pods_are_announced_again_only_with_a_new_server():
    def list_announced(pods, servers):
        with within(host, lambda: watch_tables(TABLE)) as events:
            table.write(pods, servers)
            added = [one.payload for one in events.read_notifications() if one.kind & 0xFF == NEWELEMENT]
        return {element.key for one in added for element in parse_elements(parse_attributes(one, NFGENMSG_SIZE))}

    with namespace() as host, contextlib.closing(within(host, QueueTable)) as table:
        table.write(PODS[:1], SERVERS[:1])
        assert list_announced(PODS[:2], SERVERS[:1]) == {PODS[1]}
        assert list_announced(PODS, SERVERS) >= set(PODS)


def test_own_writes_leave_only_one_check_pending(tmp_path):
    """Otherwise the checks would multiply if each found a difference."""
    with namespace() as host, patch("asyncio.get_running_loop", return_value=(loop := Mock())):
        names = within(host, lambda: EgressNames(Mock(), 0, Mock(), tmp_path / "aliases", logging.getLogger()))
        with contextlib.closing(names._table) as table, within(host, lambda: watch_tables(TABLE)) as events:
            for checks in (1, 2):
                for pod in PODS:
                    table.write([pod], SERVERS)
                    names._on_tables_changed(events)
                assert loop.call_later.call_count == checks
                loop.call_later.call_args.args[1]()
