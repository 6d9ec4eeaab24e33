"""The page's routes: only its own files, under a strict policy, and for nobody's page but itself."""

import asyncio

import pytest

from tests.weave_py.monitor.made_up import MadeUp, serve


async def answer(target: str, *headers: str, method: str = "GET") -> tuple[int, str]:
    """Status and whole text of one request to a made-up mesh."""
    server = await serve(MadeUp(3), "127.0.0.1:0")
    port = server._listeners[0].sockets[0].getsockname()[1]
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    given = [f"Host: 127.0.0.1:{port}", *headers] if not any(h.startswith("Host") for h in headers) else headers
    writer.write("\r\n".join([f"{method} {target} HTTP/1.1", *given, "Connection: close", "", ""]).encode())
    text = (await reader.read()).decode()
    writer.close()
    await server.cleanup()
    return int(text.split()[1]), text


async def test_the_page_may_load_nothing_from_elsewhere() -> None:
    status, text = await answer("/ui")
    assert status == 200
    assert "default-src 'none'; script-src 'self'; style-src 'self';" in text
    assert "frame-ancestors 'none'" in text
    body = text.partition("\r\n\r\n")[2]
    assert "http" not in body
    assert "<script>" not in body
    assert " style=" not in body


@pytest.mark.parametrize("target", ["/ui/live.js", "/ui/style.css", "/ui/icon.svg"])
async def test_its_files(target: str) -> None:
    assert (await answer(target))[0] == 200


@pytest.mark.parametrize("target", ["/ui/..%2froutes.py", "/ui/%2e%2e%2froutes.py", "/ui/routes.py", "/ui/x/live.js"])
async def test_no_other_files(target: str) -> None:
    assert (await answer(target))[0] == 404


@pytest.mark.parametrize("header", ["Host: page.example", "Origin: http://page.example", "Sec-Fetch-Site: cross-site"])
@pytest.mark.parametrize("target", ["/ui", "/ui/live", "/ui/find?for=web", "/events", "/status/mesh"])
async def test_other_pages_are_refused(header: str, target: str) -> None:
    assert (await answer(target, header))[0] == 403


async def test_who_only_reads_pings_nobody() -> None:
    assert (await answer("/ping/node2", method="POST"))[0] == 404


async def test_what_makes_no_sense() -> None:
    assert (await answer("/events?seconds=long"))[0] == 400
    status, text = await answer("/status/mesh/node1/nobody")
    assert status == 400
    assert "no node is called 'nobody'" in text
