"""The entry point `weave-npc`: enforces Kubernetes' network policies for the pods of this node.

Rules of an earlier run stay in force until the cluster was listed. Then the resulting rules are written in one
transaction, unless they are equal, and every change follows. The rules stay when the process ends.
"""

import asyncio
import contextlib
import errno
import gc
import logging
import os
import random
import signal
import socket
import sys
import time
from collections.abc import Coroutine, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import uvloop

from linux.nft.wire import NftError
from weave_py import __version__
from weave_py.daemon.api.server import listen
from weave_py.http.messages import Request, Response, Routes
from weave_py.http.server import HttpServer
from weave_py.kube.client import Client
from weave_py.kube.config import Config, in_cluster
from weave_py.kube.errors import ApiError, ConfigError, KubeError
from weave_py.kube.resource import NAMESPACES, NETWORK_POLICIES, NODES, PODS, Object, Resource
from weave_py.kube.watch import Applied, Deleted, Event, Follower, Synced, Trim, watch
from weave_py.log import set_up
from weave_py.npc import settings as npc_settings
from weave_py.npc.admitted import Admitted
from weave_py.npc.compiler.base_chains import Options
from weave_py.npc.compiler.plan import Hook
from weave_py.npc.controller import Controller
from weave_py.npc.handlers import Answers
from weave_py.npc.kernel.table import Table
from weave_py.npc.metrics import CONTENT_TYPE, Metrics
from weave_py.npc.model.cluster import Model
from weave_py.npc.model.objects import TRIM, Document, Pod, pod
from weave_py.npc.node import Node, best_hook
from weave_py.npc.server import Server
from weave_py.npc.settings import Settings, UsageError

_RESOURCES: Mapping[str, Resource] = {
    "Namespace": NAMESPACES,
    "Pod": PODS,
    "NetworkPolicy": NETWORK_POLICIES,
    "Node": NODES,
}
# Store the model's form of pods, since there may be many.
_KEPT: Mapping[str, Trim] = {**TRIM, "Pod": pod}
_FETCH_LIMIT_S = 3.0
# Seconds of silence after which the API server counts as unreachable; and the interval of this check.
_AWAY_AFTER_S, _CHECK_INTERVAL_S = 60.0, 5.0
# Seconds between two checks whether the previous weave-npc has ended, and until its port counts as taken.
_FORMER_POLL_S, _FORMER_LIMIT_S = 0.1, 120.0
EXIT_USAGE = 2


def main() -> None:
    """Run until stopped."""
    sys.exit(_main(sys.argv[1:]))


def _main(arguments: list[str]) -> int:
    if arguments in (["--version"], ["-version"]):
        print(f"weave-npc {__version__}")
        return 0
    try:
        settings = npc_settings.parse(arguments, os.environ)
        config = _config(settings)
    except (UsageError, ConfigError) as error:
        print(error, file=sys.stderr)
        return EXIT_USAGE
    log = set_up(settings.level)
    log.info("Starting Weave NPC %s; node name %r", __version__, settings.node)
    for flag in settings.ignored:
        log.warning("%s has no effect in this version", flag)
    try:
        hook = best_hook(settings.hook)
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            return runner.run(_run(settings, hook, config, log))
    except (NftError, OSError, ValueError) as error:
        log.critical("%s", error)
        return 1


def _config(settings: Settings) -> Config:
    if not settings.url:
        return in_cluster()
    token, authorities = (Path(path) if path else None for path in (settings.token, settings.ca))
    return Config(settings.url, token_file=token, ca_file=authorities)


async def _run(settings: Settings, hook: Hook, config: Config, log: logging.Logger) -> int:
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    if not settings.enforce:
        return await _idle(log, stop)
    await _former_ended(settings, stop, log)
    async with Client(config, agent=f"weave-npc/{__version__}") as client:
        daemon = Daemon(settings, hook, client, log)
        try:
            await daemon.start()
            await _until(stop, daemon.jobs())
        finally:
            await daemon.stop()
    log.info("stopped; the rules stay")
    return 0


async def _former_ended(settings: Settings, stop: asyncio.Event, log: logging.Logger) -> None:
    """Wait for the end of a previous weave-npc, ours or Weave Net's, since an update may start the new pod first."""
    ends = time.monotonic() + _FORMER_LIMIT_S
    told = False
    while not stop.is_set() and time.monotonic() < ends and _in_use(settings.metrics):
        if not told:
            log.info("Waiting for the program that listens on %s to end", settings.metrics)
            told = True
        await asyncio.sleep(_FORMER_POLL_S)


def _in_use(address: str) -> bool:
    """Whether a program listens on `host:port`."""
    host, _, port = address.rpartition(":")
    if not port.isdecimal():
        return False
    try:
        socket.create_server((host.strip("[]"), int(port))).close()
    except OSError as error:
        return error.errno == errno.EADDRINUSE
    return False


async def _until(stop: asyncio.Event, jobs: Sequence[Coroutine[None, None, None]]) -> None:
    """Run all jobs until `stop` is set; an exception in one ends all."""
    tasks: list[asyncio.Task[Any]] = [asyncio.create_task(job) for job in (stop.wait(), *jobs)]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _idle(log: logging.Logger, stop: asyncio.Event) -> int:
    """EXPECT_NPC=0: write no rules, but keep the container running."""
    table = Table()
    if table.remove():
        log.info("EXPECT_NPC=0: the rules are removed")
    table.close()
    await stop.wait()
    return 0


class _Heard(Follower):
    """A resource, and when the server last sent anything about it."""

    def __init__(self, trim: Trim, rng: random.Random) -> None:
        super().__init__(trim, rng)
        self._at = time.monotonic()

    def age(self) -> float:
        """Seconds since then."""
        return time.monotonic() - self._at

    def line(self, raw: bytes) -> Iterator[Event]:
        self._at = time.monotonic()
        return super().line(raw)

    def page(self, document: Object) -> Iterator[Event]:
        self._at = time.monotonic()
        return super().page(document)


class Daemon:
    """Runs network policy on a node."""

    def __init__(self, settings: Settings, hook: Hook, client: Client, log: logging.Logger) -> None:
        options = Options(hook, settings.bridge, settings.multicast, settings.closed)
        self._settings = settings
        self._client = client
        self._log = log
        self._metrics = Metrics()
        self._followers = {kind: _Heard(_KEPT[kind], random.Random()) for kind in _RESOURCES}
        self._table = Table()
        self.controller = Controller(
            Model(),
            settings.node,
            options,
            self._table,
            log,
            keep_established=settings.keep_established,
            admitted=Admitted(Path(settings.socket).with_suffix(".admitted.json")),
            fetch=self._fetch,
            observe=self._metrics.observe,
        )
        self._node = Node(self.controller, options, settings.hook, log)
        answers = Answers(self.controller, self._node, log, closed=settings.startup_closed)
        self._server = Server(settings.socket, answers.answer, answers.follow, log)
        self._web: HttpServer | None = None
        self._metrics.follow(self.controller, self._node, self._ages)

    async def start(self) -> None:
        """Listen, and check the node. Raises OSError."""
        if self._table.exists():
            self._log.info("the rules of an earlier run stay in force until the cluster has been listed")
        await self._node.look()
        await self._server.start()
        if self._settings.metrics:
            self._web = await listen(self._routes(), self._settings.metrics, self._log)

    def jobs(self) -> list[Coroutine[None, None, None]]:
        """The tasks that run until the end."""
        jobs = [self.controller.run(), self._node.run(), self._watch_over(), self._settle()]
        jobs += [self._follow(kind, resource) for kind, resource in _RESOURCES.items()]
        return jobs

    async def stop(self) -> None:
        """Stop listening; the rules stay."""
        await self._server.stop()
        if self._web is not None:
            await self._web.cleanup()
        self._table.close()

    # --- the cluster ---

    async def _follow(self, kind: str, resource: Resource) -> None:
        """Apply every event of a kind; an invalid object affects nothing else."""
        events = watch(self._client, resource, _KEPT[kind], follower=self._followers[kind], log=self._log)
        async with contextlib.aclosing(events):
            async for event in events:
                try:
                    self._take(kind, event)
                except Exception:
                    self.controller.figures.handler_errors += 1
                    self._log.exception("unable to follow %.300r", event)

    async def _watch_over(self) -> None:
        """Log when the API server has been unreachable for a while. Rules then stay as they are."""
        while True:
            silent = {kind: one for kind, one in self._followers.items() if one.age() > _AWAY_AFTER_S}
            away = {kind: one.trouble for kind, one in silent.items() if one.trouble}
            if away:
                kinds = ", ".join(away)
                self.controller.degraded["api"] = f"changes of {kinds} are not received: {next(iter(away.values()))}"
            else:
                self.controller.degraded.pop("api", None)
            await asyncio.sleep(_CHECK_INTERVAL_S)

    async def _settle(self) -> None:
        """Exclude the complete model from garbage collection, since a full collection would delay a change."""
        while not self.controller.synced:
            await asyncio.sleep(_CHECK_INTERVAL_S)
        gc.collect()
        gc.freeze()
        await asyncio.Event().wait()

    def _take(self, kind: str, event: object) -> None:
        match event:
            case Applied(Pod() as one):
                self.controller.put(one)
            case Deleted(Pod() as one):
                self.controller.drop(one)
            case Applied(document):
                self.controller.apply(kind, document)
            case Deleted(document):
                self.controller.delete(kind, document)
            case Synced():
                self.controller.complete(kind)

    async def _fetch(self, namespace: str, name: str) -> Document | None:
        """Fetch a pod that starts before its event has arrived."""
        try:
            async with asyncio.timeout(_FETCH_LIMIT_S):
                found = await self._client.get(PODS, name, namespace)
        except ApiError as error:
            if error.status == 404:
                return None
            raise
        except (KubeError, TimeoutError) as error:
            self._log.warning("unable to read pod %s/%s: %s", namespace, name, error)
            return None
        return TRIM["Pod"](found)

    def _ages(self) -> Mapping[str, float]:
        return {_RESOURCES[kind].plural: one.age() for kind, one in self._followers.items()}

    # --- metrics and readiness ---

    def _routes(self) -> Routes:
        routes = Routes()
        routes.add("GET", "/metrics", self._show_metrics)
        routes.add("GET", "/healthz", self._healthy)
        routes.add("GET", "/readyz", self._ready)
        return routes

    async def _show_metrics(self, request: Request) -> Response:
        return Response(self._metrics.text(), kind=CONTENT_TYPE)

    async def _healthy(self, request: Request) -> Response:
        return Response("ok\n")

    async def _ready(self, request: Request) -> Response:
        reasons = self.controller.degraded or dict.fromkeys(self.controller.awaited(), "not all known yet")
        text = "".join(f"{reason}: {text}\n" for reason, text in reasons.items())
        return Response(text or "ok\n", 200 if self.controller.ready else 503)


if __name__ == "__main__":
    main()
