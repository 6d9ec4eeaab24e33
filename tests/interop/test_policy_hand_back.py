"""The hand-back recognises the moment from which Weave Net's own controller enforces the policies."""

import asyncio
import logging
import os
import subprocess
from pathlib import Path

import pytest

from lab.net import inside
from linux.nft.own_tables import POLICY
from tests.namespaces import within
from tests.weave_py.shared.kube_api.certificate import self_signed
from tests.weave_py.shared.kube_api.test_policy_hand_back import ISOLATION, rolled_back_node, serve_node, start_router
from weave_py.kubernetes.node.policy_hand_back import hand_back_policy
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig

_CONTROLLER = os.environ.get("WEAVE_NET_NPC", "")
pytestmark = pytest.mark.skipif(not _CONTROLLER, reason="no weave-npc of 2.8: WEAVE_NET_NPC=/path/to/weave-npc")
# Its own mount namespace gives it a pod's credentials, and a silent ulogd.
_AS_IN_ITS_IMAGE = """
mount -t tmpfs none /var/log; mkfifo /var/log/ulogd.pcap
mkdir "$1/sbin"; printf '#!/bin/sh\\nexec sleep 600\\n' > "$1/sbin/ulogd"; chmod +x "$1/sbin/ulogd"
mount -t overlay -o "lowerdir=$1/sbin:/usr/sbin" none /usr/sbin
mount -t tmpfs none /run; account=/run/secrets/kubernetes.io/serviceaccount
mkdir -p $account; cp "$1/ca.crt" $account; echo test > $account/token
exec "$0" --node-name n1
"""


def test_rules_stay_until_its_controller_has_read_the_policy(tmp_path: Path) -> None:
    """The controller has an API server of its own, which gets the policy late."""
    _, context = self_signed(tmp_path)
    polls = []

    async def poll_again(seconds: float) -> None:
        sets = subprocess.run(inside(host, "ipset", "save"), capture_output=True, text=True, check=True).stdout
        # It has added the pod to its namespace's set and to both default-allow sets.
        if polls or sets.count("\nadd ") >= 3:
            polls.append(seconds)
        if len(polls) == 5:
            late.objects.put("networkpolicies", ISOLATION)
        assert controller.poll() is None
        await asyncio.sleep(0.2)

    async def hand_back() -> None:
        async with KubeClient(ApiConfig(server.url)) as client, asyncio.timeout(120):
            await hand_back_policy(client, "n1", logging.getLogger(__name__), poll_again)

    with rolled_back_node() as (host, server), serve_node(host, tls=context) as late:
        late.objects.remove("networkpolicies", "closed", "shop")
        start_router(host, "iptables")
        variables = "KUBERNETES_SERVICE_HOST=127.0.0.1", f"KUBERNETES_SERVICE_PORT={late.url.rpartition(':')[2]}"
        command = inside(host, "env", *variables, "unshare", "-m", "sh", "-ec", _AS_IN_ITS_IMAGE)
        with subprocess.Popen([*command, _CONTROLLER, tmp_path]) as controller:
            try:
                within(host, lambda: asyncio.run(hand_back()))
            finally:
                controller.terminate()
        assert len(polls) > 5 and not within(host, POLICY.exists)
