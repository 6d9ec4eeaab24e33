"""Requests of the command line to weave-npc's control socket."""

from collections.abc import Iterator, Mapping
from typing import Any

from weave_py.shared.console.client import CliError
from weave_py.shared.console.timing import TIMING
from weave_py.shared.runtime import npc_client

EXIT_FAILED = 2


class NotRunningError(CliError):
    """weave-npc does not listen on its socket."""


class RefusedError(CliError):
    """weave-npc has responded with an error."""


def send_request(request: Mapping[str, object]) -> Any:
    """The response of weave-npc. Raises CliError."""
    return next(stream_responses(request))


def stream_responses(request: Mapping[str, object]) -> Iterator[Any]:
    """Yield responses until weave-npc closes the connection or the user interrupts. Raises CliError."""
    path = npc_client.find_socket()
    try:
        for response in npc_client.stream_responses(
            path, request, None if "follow" in request else TIMING.request_timeout
        ):
            if "error" in response:
                raise RefusedError(str(response["error"]), EXIT_FAILED)
            yield response["answer"]
    except (FileNotFoundError, ConnectionRefusedError) as error:
        raise NotRunningError(f"weave-npc does not run here: nobody answers at {path}") from error
    except (OSError, ValueError) as error:
        raise CliError(f"weave-npc does not answer at {path}: {error}") from error
    raise CliError("weave-npc ended")
