"""The arguments of `weave password`."""

import pytest

from weave_py.router.links import commands as password
from weave_py.shared.console.client import SynopsisError


def test_finish_with_a_surplus_argument_is_refused_before_any_request(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(password, "call_router", lambda *request: pytest.fail(f"sent {request}"))
    with pytest.raises(SynopsisError, match="invalid subcommand or arguments: finish host2"):
        password.run_subcommand("finish", "host2")
