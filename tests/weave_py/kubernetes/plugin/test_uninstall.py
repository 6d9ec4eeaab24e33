"""`kubectl weave uninstall`."""

import base64
import gzip
import json

import pytest

from tests.weave_py.kubernetes.plugin.stand_in import StandIn
from tests.weave_py.kubernetes.plugin.test_corefile import BLOCK, CLUSTER
from weave_py.kubernetes.plugin.client import Result
from weave_py.shared.kube_api.resource import BRIDGE_ADDRESSES, OTHER_ADDRESSES, POD_ADDRESSES, PROVISIONAL_ADDRESS


def test_objects_are_deleted_once_the_new_generation_has_cleaned_all_nodes(healthy: StandIn, monkeypatch) -> None:
    status = healthy.daemonset["status"]
    status.update(observedGeneration=0, desiredNumberScheduled=2, updatedNumberScheduled=2, numberAvailable=2)
    progress = iter([{"observedGeneration": 1, "numberAvailable": 1}, {"numberAvailable": 2}])
    monkeypatch.setattr(
        "weave_py.kubernetes.plugin.commands.uninstall.time.sleep", lambda seconds: status.update(next(progress))
    )
    del healthy.containers[0]
    code, output, errors = healthy.run("uninstall", b"yes\n", terminal=True)
    assert code == 0 and output.startswith("node/n1 cleaned\nnode/n2 cleaned\n")
    assert errors.index("Clean nodes: 1 of 2") < errors.index("Clean nodes: 2 of 2")
    assert healthy.list_changes()[-1] == "delete daemonset/weave-net"


def test_nodes_that_are_not_clean_are_named_and_given_up_only_with_force(mixed: StandIn) -> None:
    mixed.coredns["data"]["Corefile"] += BLOCK
    mixed.answer("api-resources", Result(1, b"validatingadmissionpolicies.x\nvalidatingwebhookconfigurations.x\n"))
    code, _, errors = mixed.run("uninstall --yes")
    assert (code, mixed.list_changes()) == (1, ["patch daemonset/weave-net"])
    assert "node/n4 NOT cleaned: the node is unreachable\n" in errors
    assert mixed.run("uninstall --yes --force")[0] == 1
    assert (
        "annotate",
        "nodes",
        "--all",
        f"{BRIDGE_ADDRESSES}-",
        f"{OTHER_ADDRESSES}-",
        f"{POD_ADDRESSES}-",
        f"{PROVISIONAL_ADDRESS}-",
    ) in mixed.calls
    admission = [change for change in mixed.list_changes() if ".x" in change]
    assert admission == ["delete validatingadmissionpolicies.x/weave-net"]
    assert mixed.patches[-1][1]["data"] == {"Corefile": CLUSTER}


def test_deletion_that_has_no_effect_is_not_reported_as_done(empty: StandIn) -> None:
    empty.answer("delete", Result(0))
    code, output, errors = empty.run("uninstall --yes")
    assert (code, output) == (1, "") and "DaemonSet/weave-net still exist" in errors


@pytest.mark.parametrize("chart", ["weave-net", "platform"])
def test_records_of_a_parent_chart_stay(empty: StandIn, chart: str) -> None:
    release = {"meta.helm.sh/release-name": "mine", "meta.helm.sh/release-namespace": "kube-system"}
    empty.daemonset["metadata"]["annotations"] = release
    record = base64.b64encode(gzip.compress(json.dumps({"chart": {"metadata": {"name": chart}}}).encode()))
    empty.add("Secret", "v1", {"owner": "helm", "name": "mine"}, data={"release": base64.b64encode(record).decode()})
    errors = empty.run("uninstall --yes")[2]
    assert ("delete secrets" in empty.list_changes()) == (chart == "weave-net") == ("mine stays" not in errors)
