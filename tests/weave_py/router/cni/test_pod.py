"""Errors of attaching a pod."""

import pytest

from lab.net import NETNS
from tests.namespaces import namespace, within
from weave_py.router.bridge.ports.pod_port import PodPort
from weave_py.router.cni import pod
from weave_py.router.cni.errors import TRY_AGAIN_LATER, CniError


def test_runtime_retries_while_the_bridge_is_being_restored() -> None:
    port, settings = PodPort("weave", "1234567", "eth0", "10.32.0.5/12"), pod.VethSettings("weave", None, True)
    with namespace() as host, namespace() as container, (NETNS / container).open("rb") as netns:
        with pytest.raises(CniError, match="bridge weave is missing") as raised:
            within(host, lambda: pod.attach_pod(netns.fileno(), "", port, settings, [], []))
        assert raised.value.code == TRY_AGAIN_LATER
