"""The check of the reverse path filter for `--no-masq-to`."""

import pytest

from tests.namespaces import namespace, run, within
from weave_py.hosts.bgp.problems import find_strict_path_filters
from weave_py.shared.runtime.check import CheckedHost


@pytest.mark.parametrize(
    ("network", "everywhere", "on_interface", "is_reported"),
    [
        ("10.1.0.0/16", 1, 0, True),
        ("10.1.0.0/16", 0, 1, True),
        ("10.1.0.0/16", 2, 1, False),
        ("10.2.0.0/16", 1, 1, False),
    ],
)
def test_strict_filter_at_an_exempt_address_is_reported(
    network: str, everywhere: int, on_interface: int, is_reported: bool
) -> None:
    checked = CheckedHost({"Exposure": {"NoMasqueradeTo": [network, "fd00::/8"]}})
    with namespace() as host:
        run("ip", "-n", host, "link", "add", "eth0.7", "type", "veth", "peer", "other")
        run("ip", "-n", host, "address", "add", "10.1.0.5/24", "dev", "eth0.7")
        for name, mode in (("all", everywhere), ("eth0.7", on_interface)):
            run("ip", "netns", "exec", host, "sysctl", "-w", f"net/ipv4/conf/{name}/rp_filter={mode}")
        findings = within(host, lambda: [*find_strict_path_filters(checked)])
        assert ["cannot reach 10.1.0.5" in finding.what for finding in findings] == [True] * is_reported
        for finding in findings:
            run("ip", "netns", "exec", host, "sh", "-c", finding.remedy.partition(",")[0])
            assert within(host, lambda: [*find_strict_path_filters(checked)]) == []
