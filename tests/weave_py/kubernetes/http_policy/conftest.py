import itertools
import sys

import pytest

from tests.weave_py.kubernetes.http_policy import servers
from tests.weave_py.kubernetes.http_policy.testbed import FRONT, open_shop

ODD_TEXT = '";del map #0 %[src] ${HOME} \\ .* (<<'
PORTS = ["http", servers.SECOND, servers.CARELESS, servers.HTTP2, servers.ABSENT, servers.GRPC]
RULES = [
    {
        "from": [FRONT],
        "matches": [
            {"method": "GET", "path": {"value": "/public"}},
            {"method": "POST", "path": {"type": "Exact", "value": "/orders"}},
            {"path": {"value": "/team"}, "headers": [{"name": "X-Team", "value": "a b"}]},
            {"path": {"value": "/odd/(a+);$'"}, "headers": [{"name": "x-$|*", "value": ODD_TEXT}]},
            {"path": {"value": "/host"}, "headers": [{"name": "Host", "value": "api:80"}]},
            *({"path": {"type": "Exact", "value": f"/shop.Cart/{name}"}} for name in ("Get", "Fail", "Chat")),
        ],
    },
    {"matches": [{"method": "GET", "path": {"type": "Exact", "value": "/version"}}]},
    {"matches": [{"mehtod": "GET", "path": {"value": "/typo"}}]},
    {"from": [{"ipBlock": {"cidr": "::/0"}}], "matches": [{"path": {"value": "/six"}}]},
]
_VERSIONS = itertools.count()


def enforce_policy(shop, rules=RULES, ports=PORTS):
    """Return when a path that only this version allows shows that it is in force."""
    marker = f"/marker-{next(_VERSIONS)}"
    shop.put_policy({"ports": ports, "rules": [*rules, {"from": [FRONT], "matches": [{"path": {"value": marker}}]}]})
    shop.await_status(403, "GET /unlisted")
    shop.await_status(200, f"GET {marker}")


@pytest.fixture(scope="module")
def _nodes():
    with open_shop() as shop:
        shop.served = shop.directory / "served"
        shop.spawn(shop.server, "servers", sys.executable, servers.__file__, str(shop.served))
        shop.await_status(200, "GET /", port=servers.UNPROXIED)
        yield shop


@pytest.fixture
def shop(_nodes):
    """The testbed under RULES. `served` is the log of its servers."""
    try:
        enforce_policy(_nodes)
        _nodes.served.write_text("")
        yield _nodes
    finally:
        logs = _nodes.read_logs()
        print(*(log[-2000:] for log in logs), sep="\n")
    assert "Traceback" not in "".join(logs)
