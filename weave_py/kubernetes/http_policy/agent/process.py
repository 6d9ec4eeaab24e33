"""`weave-kube http`: follows weave-npc, and runs a proxy for each pod that it names.

While weave-npc does not answer, the proxies go on with their last rules, and hold the requests that a new pod may have
sent. At SIGTERM, each proxy ends in one of two ways:

    a successor serves the pod    the proxy drains until its connections end, or the kubelet kills it
    nobody does                   it drains briefly; the rules leave the pod once weave-npc has closed the ports
"""

import asyncio
import contextlib
import logging
import secrets
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from linux.errors import as_host_error
from weave_py.kubernetes.http_policy import wire
from weave_py.kubernetes.http_policy.agent.hairpin import HairpinTable
from weave_py.kubernetes.http_policy.agent.pod_proxy import PodProxy, ProxyContext
from weave_py.kubernetes.http_policy.wire import ProxySpec
from weave_py.kubernetes.node.subcommand import parse_subcommand
from weave_py.shared.arguments.parser import Option, UsageError
from weave_py.shared.log import configure_logging
from weave_py.shared.runtime import npc_client
from weave_py.shared.runtime.limits import raise_descriptor_limit
from weave_py.shared.runtime.waiting import run_until_first_ends, wait_for_event

_READY_FILE = Option("--ready-file", "create this file once the previous process may end", "path")
_OFF = Option("--off", "remove all proxies, and have weave-npc open their ports", "")
_GENERATION = Option("--generation", "of the pod's template; the highest on a node decides on --off", "number")
_CONCURRENT_STARTS = 4
_RETRY_S = 0.2
_MAX_ANSWER_BYTES = 256 << 20
# Without a successor, the pod that replaces this one waits for both: requests in progress, and weave-npc's answer.
_SHORT_DRAIN_S, _LAST_REPORT_TIMEOUT_S = 3.0, 20.0


def run_agent(arguments: Sequence[str]) -> int:
    """Run the sub-command. Raises UsageError, HostError."""
    purpose = "run the proxies of HTTPPolicy on this node"
    operands, values = parse_subcommand("http", "", purpose, [_READY_FILE, _OFF, _GENERATION], arguments)
    if operands:
        raise UsageError(f"unexpected argument {operands[0]!r}")
    if not (generation := values[_GENERATION] or "0").isdecimal():
        raise UsageError(f"--generation: expected a number, got {generation!r}")
    raise_descriptor_limit()
    ready_file = Path(values[_READY_FILE]) if values[_READY_FILE] else None
    log = configure_logging("info")
    agent = Agent(Path(npc_client.find_socket()), ready_file, bool(values[_OFF]), log, int(generation))
    asyncio.run(agent.run())
    return 0


class Agent:
    def __init__(
        self, socket_path: Path, ready_file: Path | None, is_off: bool, log: logging.Logger, generation: int = 0
    ) -> None:
        self._socket_path, self._ready_file, self._is_off, self._log = socket_path, ready_file, is_off, log
        self._reported = asyncio.Event()
        starts, directory = asyncio.Semaphore(_CONCURRENT_STARTS), socket_path.parent / "http"
        self._is_stale = True
        self._context = ProxyContext(
            secrets.token_hex(4), "", directory, starts, self._reported.set, lambda: self._is_stale, log
        )
        self._hairpin = HairpinTable(self._context.agent, log)
        self._tasks = asyncio.TaskGroup()
        self._proxies: dict[str, PodProxy] = {}
        self._running: dict[str, asyncio.Task[None]] = {}
        self._specs: dict[str, ProxySpec] = {}
        self._peers: dict[str, frozenset[str]] = {}
        self._serial, self._rank = 0, (generation, time.monotonic())
        self._failure = ""
        self._has_asked = self._is_leaving = False

    async def run(self) -> None:
        """Run until SIGTERM. An unexpected error ends the process, and the proxies with it."""
        stop = asyncio.Event()
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, stop.set)
        with as_host_error(f"unable to create {self._context.directory}"):
            self._context.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        async with self._tasks:
            await run_until_first_ends(self._follow_controller(), self._serve_pods(stop))
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._remove_abandoned_proxies(), _LAST_REPORT_TIMEOUT_S)
            for task in self._running.values():
                task.cancel()

    async def _serve_pods(self, stop: asyncio.Event) -> None:
        await run_until_first_ends(self._announce_readiness(), stop.wait())
        await stop.wait()
        self._is_leaving = True
        self._hairpin.release()
        deadline = time.monotonic() + _SHORT_DRAIN_S
        for proxy in self._proxies.values():
            proxy.leave_pod(deadline)
        await _poll_until(
            lambda: (
                not any(
                    proxy.is_serving and (time.monotonic() < deadline or proxy.has_successor())
                    for proxy in self._proxies.values()
                )
            )
        )
        for proxy in self._proxies.values():
            proxy.kill_haproxies()

    async def _announce_readiness(self) -> None:
        if self._ready_file:
            self._ready_file.unlink(missing_ok=True)
            await _poll_until(self._is_ready)
            self._ready_file.touch()

    def _is_ready(self) -> bool:
        """Whether this process is ready.

        A pod that no process can serve must not hold up an upgrade. One that only the predecessor serves must.
        """
        if self._is_off:
            # weave-npc may be broken, or never have had the feature.
            return self._has_asked and not self._list_directories()
        reports = ((proxy, proxy.get_report()) for proxy in self._proxies.values())
        return bool(self._serial) and all(one and not (one.error and proxy.has_successor()) for proxy, one in reports)

    async def _remove_abandoned_proxies(self) -> None:
        """Remove the proxies that no successor has taken over.

        The feature may be going without the chart's hook, as in a rollback. Nobody would remove the rules then.
        """
        while True:
            abandoned = [name for name, proxy in self._proxies.items() if not proxy.has_successor()]
            if await self._synchronise(abandoned=abandoned) or not abandoned or await self._is_feature_off():
                break
            await asyncio.sleep(_RETRY_S)
        for name in self._proxies.keys() & abandoned:
            self._proxies[name].set_spec(None, {})
        await _poll_until(lambda: self._proxies.keys().isdisjoint(abandoned))

    # --- weave-npc ---

    async def _follow_controller(self) -> None:
        while True:
            self._reported.clear()
            # A report must not wait for a request that weave-npc holds back.
            if not await self._synchronise(hold=not self._is_busy()):
                await asyncio.sleep(_RETRY_S)
            elif self._is_busy():
                await wait_for_event(self._reported, _RETRY_S)

    def _is_busy(self) -> bool:
        return any(proxy.is_busy for proxy in self._proxies.values())

    async def _synchronise(self, *, hold: bool = False, abandoned: Sequence[str] = ()) -> bool:
        """Send the reports, and apply the answer. Returns whether there was one."""
        request = {"ask": wire.TOPIC, "agent": self._context.agent, "serial": self._serial, "off": self._is_off}
        reports = {name: report._asdict() for name, proxy in self._proxies.items() if (report := proxy.get_report())}
        # The proxies keep their denials until weave-npc can be reached.
        denials = [
            one._asdict() for proxy in self._proxies.values() if not self._failure for one in proxy.take_denials()
        ]
        request |= {"hold": hold, "reports": reports, "denials": denials, "abandoned": abandoned}
        request |= {"rank": self._rank, "partial": not reports.keys() >= self._list_directories()}
        response = await self._send_request(request)
        if (failure := response.get("error", "")) and failure != self._failure:
            self._log.warning("Waiting for a weave-npc with --http-policy at %s: %s", self._socket_path, failure)
        self._failure, self._has_asked = failure, True
        if answer := response.get("answer"):
            self._apply_answer(answer)
        self._is_stale = not answer
        return bool(answer)

    async def _is_feature_off(self) -> bool:
        status = (await self._send_request({"ask": "status"})).get("answer")
        return status is not None and "httpPolicy" not in status

    async def _send_request(self, request: Mapping[str, object]) -> dict[str, Any]:
        try:
            return await npc_client.send_request(
                str(self._socket_path), request, wire.SESSION_TIMEOUT_S, _MAX_ANSWER_BYTES
            )
        except (OSError, ValueError) as error:
            return {"error": str(error) or "no answer"}

    def _apply_answer(self, answer: Mapping[str, Any]) -> None:
        self._serial, self._context = answer["serial"], self._context._replace(bridge=answer["bridge"])
        if answer["whole"]:
            self._specs, self._peers = {}, {}
        for name, change in answer["peers"].items():
            before = self._peers.pop(name, frozenset())
            if change is not None:
                self._peers[name] = before.union(change[0]).difference(change[1])
        for name, fields in answer["guards"].items():
            self._specs.pop(name, None)
            if fields is not None:
                self._specs[name] = ProxySpec(**wire.select_fields(ProxySpec._fields, fields))
        self._update_proxies(self._list_directories() if answer["whole"] else set())
        if not self._is_leaving:
            self._hairpin.update_ports(self._specs.values())

    def _update_proxies(self, leftovers: set[str]) -> None:
        """Start and update the proxies. `leftovers` are the proxies of earlier processes."""
        named = leftovers.union(self._specs)
        for name in () if self._is_leaving else named - self._proxies.keys():
            self._proxies[name] = PodProxy(name, self._context)
            self._running[name] = self._tasks.create_task(self._run_proxy(name))
        for name, proxy in self._proxies.items():
            proxy.set_spec(self._specs.get(name), self._peers)

    def _list_directories(self) -> set[str]:
        """The names of the proxies of all processes on this node."""
        return {path.name for path in self._context.directory.glob("*")}

    async def _run_proxy(self, name: str) -> None:
        await self._proxies[name].run()
        del self._proxies[name], self._running[name]


async def _poll_until(condition: Callable[[], bool]) -> None:
    while not condition():
        await asyncio.sleep(_RETRY_S)
