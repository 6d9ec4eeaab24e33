"""Pods that no policy selects, and the text of selectors with one or more values."""

import pytest

from tests.weave_py.npc.models import apply_object
from weave_py.npc.model.cluster import Model
from weave_py.npc.model.selector import Requirement, Selector


@pytest.mark.parametrize(
    ("host_network", "phase", "count"), [(False, "Running", 1), (True, "Running", 0), (False, "Succeeded", 0)]
)
def test_policy_selects_neither_host_network_nor_finished_pods(host_network: bool, phase: str, count: int) -> None:
    model, metadata = Model(), {"namespace": "shop", "name": "db"}
    apply_object(model, "NetworkPolicy", {"metadata": metadata, "spec": {"podSelector": {}}})
    pod = {"metadata": metadata, "spec": {"hostNetwork": host_network}, "status": {"phase": phase}}
    apply_object(model, "Pod", pod)
    assert len(model.policies_selecting(model.pods["shop", "db"])) == count


@pytest.mark.parametrize(
    ("operator", "values", "text"),
    [("In", ("a",), "app=a"), ("In", ("a", "b"), "app in (a,b)"), ("NotIn", ("a",), "app notin (a)")],
)
def test_requirement_is_shown_as_equality_only_if_it_is_one(operator: str, values: tuple[str, ...], text: str) -> None:
    assert str(Requirement("app", operator, values)) == text


@pytest.mark.parametrize(("operator", "text"), [("Exists", "app"), ("DoesNotExist", "!app")])
def test_requirement_without_values_is_shown_as_in_kubectl(operator: str, text: str) -> None:
    assert str(Requirement("app", operator, ())) == text


@pytest.mark.parametrize(("operator", "label"), [("In", ("app", "a")), ("NotIn", None)])
def test_only_an_included_value_is_a_required_label(operator: str, label: tuple[str, str] | None) -> None:
    assert Selector((Requirement("app", operator, ("a",)),)).required_label() == label
