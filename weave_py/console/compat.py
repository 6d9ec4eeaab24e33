"""Lets commands work with the router of an older release, which keeps running until it is restarted."""

import contextlib
import json
from typing import Any

from weave_py.console.client import NotServedError, build_path, call_router


def ignore_missing_endpoints() -> contextlib.suppress:
    """Skip a request to `/endpoints`, which routers up to 0.3.0 do not serve."""
    return contextlib.suppress(NotServedError)


def free_address(holder: str, ip: str) -> None:
    """Free an address in a router up to 0.3.0, which cannot check whether it is in use. Raises CliError."""
    call_router("DELETE", build_path("ip", holder, ip))


def parse_password_status(response: str) -> dict[str, Any]:
    """Parse a response of `/password`, and add the lists that 0.1.0 omits."""
    return {"Away": [], "Unfinished": [], **json.loads(response)}
