"""The formats of the Secret and the ConfigMap."""

import base64
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.vectors import load
from weave_py.kubernetes.clusters.names import ClusterError
from weave_py.kubernetes.clusters.secret import encode_members, encode_settings, read_members, read_settings
from weave_py.kubernetes.clusters.state import State, encode_status, read_status

DOCUMENTS = {vector["name"]: vector["document"] for vector in load("clusters", "documents.json")}
FORMATS: dict[str, tuple[Callable[[Any], Any], Callable[[Any], str]]] = {
    "settings": (read_settings, encode_settings),
    "members": (read_members, encode_members),
    "status": (read_status, encode_status),
}


def read_document(key: str, **changes: object) -> Any:
    text = json.dumps(DOCUMENTS[key] | changes)
    return FORMATS[key][0]({"data": {key: text if key == "status" else base64.b64encode(text.encode()).decode()}})


@pytest.mark.parametrize("key", FORMATS)
def test_document_matches_its_vector_and_tolerates_unknown_fields(key: str) -> None:
    text = FORMATS[key][1](read_document(key, colour=["blue"]))
    written = json.loads(text if key == "status" else base64.b64decode(text))
    # The fields that were added since the vector are empty, and the shared secret is no longer stored.
    expected = {field: value for field, value in DOCUMENTS[key].items() if (key, field) != ("members", "secret")}
    assert {field: value for field, value in written.items() if value or field in expected} == expected


@pytest.mark.parametrize("key", FORMATS)
def test_later_format_is_refused(key: str) -> None:
    with pytest.raises(ClusterError, match="has format 2, but this release reads format 1"):
        read_document(key, format=2)


@pytest.mark.parametrize(
    ("key", "field", "value"),
    [
        ("settings", "privateKey", "c2hvcnQ="),
        ("settings", "pods", ["10.32.0.1/12"]),
        ("settings", "revision", True),
        ("members", "records", [1]),
        ("status", "others", {"name": "west"}),
    ],
)
def test_invalid_field_is_named_without_its_value(key: str, field: str, value: object) -> None:
    with pytest.raises(ClusterError, match=f"weave-clusters has an invalid field '{field}'$"):
        read_document(key, **{field: value})


@pytest.mark.parametrize("key", ["settings", "members"])
def test_keys_are_those_of_the_protocol_page(key: str) -> None:
    """They are derived from the names of attributes."""
    page = (Path(__file__).parents[4] / "docs/protocol/clusters.md").read_text()
    written = json.loads(base64.b64decode(FORMATS[key][1](read_document(key))))
    assert [name for name in written if f"`{name}`" not in page] == []


def test_secrets_are_not_shown() -> None:
    settings = read_document("settings")
    shown = repr([settings, read_document("members")])
    assert repr(settings.secret) not in shown and repr(settings.private_key) not in shown


def test_status_keeps_a_cluster_of_an_unknown_state() -> None:
    status = read_document("status", others=[{"name": "north", "state": "draining", "aliases": ["248.32.0.0/12"]}])
    (north,) = status.others
    assert north.state is State.UNKNOWN and list(map(str, north.aliases)) == ["248.32.0.0/12"]
