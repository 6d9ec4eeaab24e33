"""Attempts to replace a Weave Net router that still runs."""

import os
import subprocess
import sys

import pytest

from lab.net import inside
from lab.router import RANGE
from tests.clusters import cluster
from tests.weave_py.cli.launch_site import Site

REAL = os.environ.get("WEAVE_NET_ROUTER", "")
pytestmark = pytest.mark.skipif(not REAL, reason="no Weave Net 2.8 router: WEAVE_NET_ROUTER=/path/to/weaver")


@pytest.mark.parametrize("password", [None, "s3cret"])
def test_launch_starts_no_router_beside_weave_net(password, tmp_path):
    with cluster([1], REAL, ipam=RANGE) as testbed:
        real = testbed.start(1, [], password=password)
        code, _, errors = Site(real.host.namespace, tmp_path).weave("launch", "--replace", *real.flags())
        assert code == 1 and "cannot stop Weave Net" in errors
        assert ("with its password" in errors) == bool(password)
        assert not (tmp_path / "run/weaver.pid").exists()


def test_router_without_a_password_does_not_replace_an_encrypted_weave_net():
    with cluster([1], REAL, ipam=RANGE) as testbed:
        real = testbed.start(1, [], password="s3cret")
        weaver = ("env", "WEAVE_REPLACE=1", sys.executable, "-m", "weave_py.programs.weaver", *real.flags())
        result = subprocess.run(inside(real.host.namespace, *weaver), capture_output=True, text=True, check=False)
        assert result.returncode == 1 and "belongs to an encrypted mesh" in result.stderr
