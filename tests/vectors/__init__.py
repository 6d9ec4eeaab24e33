"""Test vectors captured from real routers and firewalls, in a folder for each topic, and functions that load them."""

import json
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parent


def load(folder: str, file: str) -> list[dict[str, Any]]:
    """Return the vectors of one file. Each is a dictionary with a `name`."""
    document = json.loads((ROOT / folder / file).read_text())
    vectors = document["vectors"]
    assert vectors, f"{folder}/{file} holds no vectors"
    return list(vectors)


def vectors(folder: str, file: str) -> pytest.MarkDecorator:
    """Parametrise a test by the vectors of a file: the test takes an argument `vector`."""
    return pytest.mark.parametrize("vector", [pytest.param(v, id=str(v["name"])) for v in load(folder, file)])
