"""Pods with both address families, created by containerd as for a kubelet."""

import contextlib

import pytest

from lab.net import run
from lab.router import RANGE
from tests.clusters import cluster
from tests.cri.nodes import flags, node
from tests.cri.runtime import missing
from tests.cri.whoami import call, serving

pytestmark = pytest.mark.skipif(bool(missing()), reason=missing() or "-")
_PORT = 8080


def test_dual_stack_pods_are_reachable_in_both_families() -> None:
    with cluster(ipam=RANGE) as made, contextlib.ExitStack() as stack:
        for number in (1, 2):
            more = ("--ipalloc-init", "consensus=2", "--ipalloc-range6", "auto")
            made.start(number, [3 - number], *flags(made, number), *more)
        made.await_links({1: {2}, 2: {1}})
        one, two = (stack.enter_context(node(made, number)) for number in (1, 2))
        first, second = one.run_sandbox("one", [(_PORT, 18080)]), two.run_sandbox("two")
        made.await_routes()
        (six,), (other,) = first.further, second.further
        assert ":" in six and ":" in other and "." in first.address
        second.run("ping", "-c", "1", "-W", "3", six)
        with serving(first):
            assert call(second.namespace, first.address, _PORT) == second.address
        # By a host port, in either family, from a pod elsewhere.
        host = made.underlay.host(1)
        with serving(first, "::"):
            assert call(second.namespace, six, _PORT) == other
            assert call(second.namespace, host.address6, 18080)
            assert call(first.namespace, host.address6, 18080)
        one.remove(first.ident)
        assert six not in run("ip", "-n", host.namespace, "-6", "route")
