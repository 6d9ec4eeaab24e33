"""The first answer of the HTTP API means that the router has started: all its other sockets listen by then."""

import re

import pytest

from lab.router import RANGE, wait_until
from tests.clusters import cluster

pytestmark = pytest.mark.release


def test_control_address_listens_after_all_other_sockets() -> None:
    with cluster(ipam=RANGE) as made:
        flags = ["--socket", str(made.directory / "weaver.sock")]
        flags += ["--status-addr", "127.0.0.1:6782", "--metrics-addr", "127.0.0.1:6781"]
        router = made.start(1, [], *flags)

        def listeners() -> list[str]:
            return re.findall(r"Listening for (?:HTTP|status|metrics).* on (\S+)", router.log)

        wait_until("all listeners are logged", lambda: len(listeners()) == 4, 60)
        assert listeners()[-1] == "127.0.0.1:6784"
