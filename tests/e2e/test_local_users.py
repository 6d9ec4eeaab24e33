"""What a host's other users can do with a router that has no option for them."""

import sys
from pathlib import Path

from lab.net import inside, run
from lab.router import RANGE
from tests.clusters import cluster
from tests.console_sessions import open_hosts, run_ok
from tests.kube_nodes import kubernetes

_AS_NOBODY = "setpriv --reuid=65534 --regid=65534 --clear-groups"


def test_other_users_read_and_ping_but_change_nothing() -> None:
    with open_hosts("hub") as shells:
        hub = shells["hub"]
        run_ok(hub, "weave launch --password secret && weave expose -h hub")
        for command in ("status", "status ipam", "report", "dns-lookup hub", "ping hub", "events"):
            run_ok(hub, f"{_AS_NOBODY} weave {command}")
        for command in ("dns-add 10.32.9.9 -h hub.weave.local", "rmpeer --force other", "connect 127.0.0.1:9"):
            status, output = hub.run(f"{_AS_NOBODY} weave {command}")
            assert (status, output.count("\n")) == (1, 1) and "use sudo" in output, output
        assert "use sudo" in run_ok(hub, f"{_AS_NOBODY} curl -s -X DELETE 127.0.0.1:6784/ip/weave:expose")
        assert "10.32.9.9" not in run_ok(hub, "weave dns-lookup hub")

        run_ok(hub, "weave launch --replace --password secret --http-users all")
        run_ok(hub, f"{_AS_NOBODY} weave dns-add 10.32.9.9 -h hub.weave.local")
        assert "10.32.9.9" in run_ok(hub, "weave dns-lookup hub")


def test_port_that_the_plugin_forwards_has_flows_and_lets_root_change_nothing(tmp_path: Path) -> None:
    def call(method: str, url: str) -> str:
        return run(*inside(namespace, "curl", "-s", "-X", method, "-o", "/dev/null", "-w", "%{http_code}", url))

    with cluster(ipam=RANGE) as testbed, kubernetes(testbed, tmp_path) as kube:
        namespace = testbed.underlay.host(1).namespace
        kube.add(1)
        kube.start(1, WEAVE_PASSWORD="secret")
        (url,) = {run(*inside(namespace, sys.executable, "-m", "weave_py.cli", "ui")).strip() for _ in range(2)}
        base = url.removesuffix("/ui")
        assert (call("GET", url), call("GET", f"{base}/flows")) == ("200", "200")
        for method, path in (("POST", "/forget"), ("DELETE", "/ip/other"), ("GET", "/ring"), ("POST", "/ui-listener")):
            assert call(method, base + path) in ("404", "405")
        assert call("POST", "http://127.0.0.1:6784/forget") == "200"
