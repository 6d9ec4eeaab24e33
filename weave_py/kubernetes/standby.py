"""Answers readiness probes for a new pod while it waits for the node's old pod to exit.

With `maxSurge` in its update strategy, a DaemonSet stops the old pod once the new one is ready. Both use hostNetwork.
If the old router listens on the probe's address, it answers for the new pod too; otherwise this module answers.
Source: Kubernetes, "Perform a Rolling Update on a DaemonSet".
"""

import asyncio
import contextlib
from collections.abc import Iterator
from threading import Thread

from weave_py.http.listeners import listen
from weave_py.http.messages import Request, Response
from weave_py.http.request_policy import RequestPolicy
from weave_py.http.server import HttpConnection, HttpServer


async def _answer_probe(request: Request, connection: HttpConnection) -> Response:
    return Response("ready to take over\n")


@contextlib.contextmanager
def answer_probes(address: str) -> Iterator[None]:
    """Answer probes at `host:port`, unless the address is empty or the old router listens there."""
    server = HttpServer(_answer_probe, RequestPolicy())
    with asyncio.Runner() as runner:
        with contextlib.suppress(OSError, ValueError):
            runner.run(listen(server, address))
        # The caller blocks while it waits, so the event loop runs in a thread.
        loop = runner.get_loop()
        thread = Thread(target=loop.run_forever, daemon=True)
        thread.start()
        try:
            yield
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            runner.run(server.cleanup())
