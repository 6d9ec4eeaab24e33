"""The router does not connect to a socket unit while that would start the engine, or another router."""

import asyncio
import contextlib
import os

import pytest

from tests.weave_py.hosts.docker.stand_in import stand_in
from weave_py.hosts.docker.component import open_listeners
from weave_py.hosts.docker.engine import Engine, EngineError
from weave_py.shared import systemd
from weave_py.shared.http.listeners import open_unix_listener


@pytest.fixture
def set_units(tmp_path, monkeypatch):
    """Replace systemctl by a program that prints the given states in the format of systemd 252."""
    monkeypatch.setattr(systemd, "SYSTEMD_RUN_DIR", tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))

    def write_program(path, socket_state, service_state):
        output = f"Listen={path} (Stream)\nActiveState={socket_state}\n\nActiveState={service_state}"
        (tmp_path / "systemctl").write_text(f"#!/bin/sh\necho '{output}'\n")
        (tmp_path / "systemctl").chmod(0o755)

    return write_program


@pytest.mark.parametrize("state", ["deactivating", "inactive", "failed"])
async def test_no_request_follows_the_stop_of_the_service(tmp_path, set_units, state):
    async with stand_in(tmp_path) as server:
        (tmp_path / "link").symlink_to(server.path)
        engine = Engine(str(tmp_path / "link"))
        set_units(server.path, "active", "active")
        await engine.connect()
        set_units(server.path, "active", state)
        for request in (engine.list_networks, engine.connect):
            with pytest.raises(EngineError, match="is stopped"):
                await request()
        assert server.requests.total() == 1


@pytest.mark.parametrize("units", [("engine.sock", "inactive"), ("other.sock", "active"), None])
async def test_engine_outside_of_systemd_is_reached(tmp_path, set_units, units):
    async with stand_in(tmp_path) as server:
        if units:
            set_units(tmp_path / units[0], units[1], "inactive")
        await Engine(server.path).connect()
        assert server.requests["/_ping"] == 1


async def test_engine_that_has_replaced_the_socket_of_systemd_is_reached(tmp_path, set_units):
    with open_unix_listener(path := str(tmp_path / "engine.sock")):
        os.unlink(path)
        async with stand_in(tmp_path) as server:
            set_units(path, "active", "inactive")
            await Engine(path).connect()
            assert server.requests["/_ping"] == 1


def test_router_beside_its_socket_unit_is_refused_without_starting_the_service(tmp_path, set_units):
    with open_unix_listener(path := str(tmp_path / "plugin.sock")) as of_systemd:
        set_units(path, "active", "inactive")
        with pytest.raises(OSError, match="weave stop"):
            open_listeners([path])
        of_systemd.setblocking(False)
        with pytest.raises(BlockingIOError):
            of_systemd.accept()


@pytest.mark.parametrize(
    "rest", [b"Content-Length: 2\r\n\r\n[]", b"Transfer-Encoding: chunked\r\n\r\n2\r\n[]\r\n0\r\n\r\n"]
)
async def test_request_that_crosses_the_stop_opens_no_connection(tmp_path, set_units, monkeypatch, rest):
    accepted = []

    async def serve(reader, writer):
        accepted.append(writer)
        with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError):
            while b"keep-alive" in await reader.readuntil(b"\r\n\r\n"):
                writer.write(b"HTTP/1.1 200 OK\r\n" + rest)

    engine = Engine(path := str(tmp_path / "engine.sock"))
    set_units(path, "active", "active")
    async with await asyncio.start_unix_server(serve, path), engine.keep_connections():
        opened = len(accepted)
        for _ in range(3):
            assert await asyncio.gather(*(engine.list_networks() for _ in range(opened))) == [[]] * opened
        # systemd's first answer dates from before the stop.
        answers = iter([False, True])
        monkeypatch.setattr(systemd, "would_start_service", lambda *units: next(answers))
        for writer in accepted:
            writer.close()
        with pytest.raises(EngineError):
            await engine.list_networks()
        assert len(accepted) == opened
