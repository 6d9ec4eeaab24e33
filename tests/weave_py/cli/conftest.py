"""The fixture of tests that launch a router."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.namespaces import namespace
from tests.weave_py.cli.launch_site import Site


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with namespace() as host:
        site = Site(host, tmp_path)
        yield site
        site.weave("stop")
