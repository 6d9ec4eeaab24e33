"""The runtime's results of CNI ADD."""

import json
from pathlib import Path

from weave_py.policy.standalone.results import Attachment, read_results


def test_result_counts_once_it_is_complete_and_of_a_pod(tmp_path: Path) -> None:
    interfaces = [{"name": "cni0"}, {"name": "veth1"}, {"name": "eth0", "sandbox": "/run/netns/a"}]
    result = {"interfaces": interfaces, "ips": [{"address": "10.0.0.2/24"}]}
    arguments = [["K8S_POD_NAMESPACE", "shop"], ["K8S_POD_NAME", "web"], ["K8S_POD_UID", "a"]]
    of_pod = {"ifName": "eth0", "cniArgs": arguments, "result": result}
    of_other_interfaces = of_pod | {"ifName": "lo"}, of_pod | {"ifName": "net1"}
    for number, other in enumerate((*of_other_interfaces, of_pod | {"cniArgs": None}, result, [], 1)):
        (tmp_path / str(number)).write_text(json.dumps(other))
    (tmp_path / "pod").touch()
    known = read_results(tmp_path, {})
    assert not any(known.values())
    (tmp_path / "pod").write_text(json.dumps(of_pod))
    assert read_results(tmp_path, known)["pod"] == Attachment("shop/web/a", ["cni0", "veth1"], ["10.0.0.2"])
    assert read_results(tmp_path / "absent", known) == {}
