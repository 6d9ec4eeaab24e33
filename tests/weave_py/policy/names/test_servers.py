"""Which DNS servers are trusted, with the manifest's RBAC rules and without them."""

from ipaddress import ip_address
from pathlib import Path

import pytest

from tests.weave_py.policy.names.resolvers import SERVICE, add_dns_service
from tests.weave_py.shared.kube_api.api_server import ApiServer
from tests.weave_py.shared.kube_api.test_rights import granted
from weave_py.policy.names.queue_table import NODE_LOCAL_DNS
from weave_py.policy.names.servers import TrustedServers
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig

_ACCOUNT = "system:serviceaccount:kube-system:weave-net"


def list_trusted(servers: TrustedServers) -> set[str]:
    return {str(ip_address(address)) for address in servers.addresses} - {NODE_LOCAL_DNS}


@pytest.mark.parametrize("has_rule", [True, False])
async def test_services_add_to_the_servers_of_the_kubelet(has_rule: bool, tmp_path: Path) -> None:
    (tmp_path / "resolv.conf").write_text("search cluster.local\nnameserver 10.43.0.10\n")
    async with ApiServer() as api, KubeClient(ApiConfig(api.url, token="t")) as client:
        api.allow("t", _ACCOUNT, [rule for rule in granted() if has_rule or rule["resources"] != ["services"]])
        add_dns_service(api)
        headless = {"metadata": {"namespace": "kube-system", "name": "weave-dns"}, "spec": {"clusterIP": "None"}}
        api.objects.put("services", headless)
        servers = TrustedServers(client, frozenset(), tmp_path / "resolv.conf")
        await servers.refresh()
    assert list_trusted(servers) == {"10.43.0.10", *(SERVICE if has_rule else ())}
    assert servers.problem == "" if has_rule else "lacks `get` on the Service kube-dns" in servers.problem


async def test_service_stays_trusted_while_it_cannot_be_read_and_until_it_is_deleted() -> None:
    async with ApiServer() as api, KubeClient(ApiConfig(api.url, token="t")) as client:
        add_dns_service(api)
        servers = TrustedServers(client, frozenset(), None)
        for rules in (granted(), []):
            api.allow("t", _ACCOUNT, rules)
            await servers.refresh()
            assert list_trusted(servers) == set(SERVICE)
        api.allow("t", _ACCOUNT, granted())
        api.objects.remove("services", "kube-dns", "kube-system")
        await servers.refresh()
    assert not list_trusted(servers) and "set --dns-servers" in servers.problem


@pytest.mark.parametrize(
    ("search", "domain"),
    [
        ("kube-system.svc.k8s.example svc.k8s.example", b"\x03k8s\x07example\0"),
        ("example.org a.svc.example.org", b"\x07cluster\x05local\0"),
    ],
)
async def test_cluster_domain_comes_from_the_kubelets_search_list(search: str, domain: bytes, tmp_path: Path) -> None:
    (tmp_path / "resolv.conf").write_text(f"nameserver 10.43.0.10\nsearch {search}\n")
    async with ApiServer() as api, KubeClient(ApiConfig(api.url, token="t")) as client:
        assert TrustedServers(client, frozenset(), tmp_path / "resolv.conf").cluster_domain == domain
