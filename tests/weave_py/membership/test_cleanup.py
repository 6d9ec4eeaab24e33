"""The service does not return at the next boot."""

from unittest.mock import Mock, call

import pytest

from tests.namespaces import namespace, within
from weave_py.daemon.hand_back import hand_back
from weave_py.membership import cleanup


@pytest.mark.root
@pytest.mark.parametrize(
    ("uses_systemd", "state", "disables"), [(True, "enabled", True), (True, "", False), (False, "enabled", False)]
)
def test_hand_back_disables_the_enabled_units(uses_systemd, state, disables, monkeypatch):
    monkeypatch.setattr(cleanup, "uses_systemd", lambda: uses_systemd)
    monkeypatch.setattr(cleanup, "run_systemctl", systemctl := Mock(return_value=state))
    with namespace() as place:
        changes = within(place, lambda: hand_back("weave"))
    assert (call("disable", "weave-docker.socket", "weave.service") in systemctl.mock_calls) == disables
    assert ("removed weave.service from the units that start at boot" in changes) == disables
