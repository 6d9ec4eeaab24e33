"""`weave-kube secret create` against the stand-in API server."""

import logging

import pytest

from tests.weave_py.kube.api_server import serving
from weave_py.kube.config import ApiConfig
from weave_py.kube.errors import ApiError
from weave_py.programs.kube.secret import create_password_secret

LOG = logging.getLogger(__name__)


def test_password_is_created_once_and_never_logged(caplog: pytest.LogCaptureFixture) -> None:
    with serving() as server, caplog.at_level(logging.INFO, LOG.name):
        server.allow("t", "job", [{"apiGroups": [""], "resources": ["secrets"], "verbs": ["create"]}])
        for _ in range(2):
            create_password_secret(ApiConfig(server.url, token="t"), LOG)
        first, second = (asked.body["stringData"]["weave-passwd"] for asked in server.requests)
        [stored] = server.objects.all("secrets")
    assert stored["stringData"] == {"weave-passwd": first}
    assert len(first) == 64 and first != second
    assert "left as it is" in caplog.text and first not in caplog.text


def test_refusal_is_not_taken_for_an_existing_secret() -> None:
    with serving() as server:
        server.allow("t", "job", [])
        with pytest.raises(ApiError, match="403"):
            create_password_secret(ApiConfig(server.url, token="t"), LOG)
