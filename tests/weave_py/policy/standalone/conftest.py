"""The fixture of the tests that run weave-npc over another network."""

import contextlib
import signal
from collections.abc import Iterator

import pytest

from tests.namespaces import within
from tests.weave_py.policy.site import site
from tests.weave_py.policy.standalone.bed import PLUGINS, REMOTE, Bed
from tests.weave_py.shared.kube_api.api_server import serving


@pytest.fixture
def bed(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Bed]:
    if not PLUGINS.exists():
        pytest.skip("containernetworking-plugins is missing: sudo script/bootstrap --dev")
    with site({"n1": [], "n2": []}, ()) as place, contextlib.ExitStack() as stack:
        api = within(place.outside, lambda: stack.enter_context(serving(bind=(place.underlay.host(9).address, 0))))
        made = Bed(place, api, getattr(request, "param", "bridge"), tmp_path_factory.mktemp("npc"))
        stack.callback(lambda: made.daemon.stop(signal.SIGKILL))
        made.add_pod("shop/remote", REMOTE)
        yield made
