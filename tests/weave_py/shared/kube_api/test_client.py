"""Requests to the API server: credentials, certificates, errors, time limits."""

import asyncio
import contextlib
import shutil
import socket
import ssl
from pathlib import Path
from random import Random

import pytest

from tests.weave_py.shared.kube_api.api_server import ApiServer
from tests.weave_py.shared.kube_api.certificate import self_signed, signed_by
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig, Credentials, in_cluster_config
from weave_py.shared.kube_api.errors import ApiConfigError, ApiError, KubeError, TransportError
from weave_py.shared.kube_api.lines import LineSplitter
from weave_py.shared.kube_api.resource import CONFIG_MAPS, NETWORK_POLICIES, NODES, PODS
from weave_py.shared.kube_api.timing import TIMING, retry_delay

MAP = {"metadata": {"name": "weave-net", "namespace": "kube-system"}}


def service_account(directory: Path, token: str = "first") -> Path:
    (directory / "token").write_text(token)
    (directory / "ca.crt").write_text("")
    return directory


def test_resource_paths_follow_the_api_conventions() -> None:
    assert PODS.path() == "/api/v1/pods"
    assert NODES.path("ignored", "n", "status") == "/api/v1/nodes/n/status"
    assert NETWORK_POLICIES.path("a/b", "c") == "/apis/networking.k8s.io/v1/namespaces/a%2Fb/networkpolicies/c"


def test_in_cluster_config_uses_the_service_account(tmp_path: Path) -> None:
    service_account(tmp_path)
    environ = {"KUBERNETES_SERVICE_HOST": "10.96.0.1", "KUBERNETES_SERVICE_PORT": "443"}
    assert in_cluster_config(environ, tmp_path) == ApiConfig(
        "https://10.96.0.1:443", token_file=tmp_path / "token", ca_file=tmp_path / "ca.crt"
    )
    assert in_cluster_config(environ | {"KUBERNETES_SERVICE_HOST": "fd00::1"}, tmp_path).url == "https://[fd00::1]:443"
    with pytest.raises(ApiConfigError, match="not running in a Kubernetes pod"):
        in_cluster_config({}, tmp_path)
    (tmp_path / "token").unlink()
    with pytest.raises(ApiConfigError, match="no service account"):
        in_cluster_config(environ, tmp_path)


async def test_rotated_token_is_reloaded(tmp_path: Path) -> None:
    """In time, and at once when the server refuses the old one."""
    clock = [0.0]
    config = ApiConfig("", token_file=service_account(tmp_path) / "token")
    async with ApiServer() as server:
        server.allow("first")
        async with KubeClient(ApiConfig(server.url, token_file=config.token_file), clock=lambda: clock[0]) as client:
            await client.list(NODES)
            (tmp_path / "token").write_text("second\n")
            server.allow("second")
            await client.list(NODES)
            assert server.requests[-1].headers["Authorization"] == "Bearer first"
            clock[0] = 11.0
            await client.list(NODES)
            assert server.requests[-1].headers["Authorization"] == "Bearer second"
            (tmp_path / "token").write_text("third")
            server.allow("third")
            server.disallow("second")
            await client.list(NODES)
            assert server.requests[-1].headers["Authorization"] == "Bearer third"
            # A file that is gone for a moment is no reason to forget who we are.
            (tmp_path / "token").unlink()
            clock[0] = 30.0
            await client.list(NODES)
            server.disallow("third")
            with pytest.raises(ApiError) as caught:
                await client.list(NODES)
            assert (caught.value.status, caught.value.reason) == (401, "Unauthorized")


async def test_objects_can_be_created_updated_and_read() -> None:
    async with ApiServer() as server, KubeClient(ApiConfig(server.url), agent="test/1") as client:
        made = await client.create(CONFIG_MAPS, MAP, "kube-system", manager="m")
        assert server.requests[-1].query == {"fieldManager": "m"}
        assert server.requests[-1].headers["User-Agent"] == "test/1"
        with pytest.raises(ApiError) as caught:
            await client.create(CONFIG_MAPS, MAP, "kube-system")
        assert caught.value.conflict and caught.value.reason == "AlreadyExists"
        changed = await client.update(CONFIG_MAPS, {**made, "data": {"a": "b"}}, manager="m")
        with pytest.raises(ApiError) as caught:
            await client.update(CONFIG_MAPS, {**made, "data": {"a": "c"}})
        assert caught.value.conflict and caught.value.reason == "Conflict"
        assert await client.get(CONFIG_MAPS, "weave-net", "kube-system") == changed
        with pytest.raises(ApiError, match=r'configmaps "other" not found \(404 NotFound\)'):
            await client.get(CONFIG_MAPS, "other", "kube-system")


async def test_malformed_response_raises_kube_error() -> None:
    async with ApiServer() as server, KubeClient(ApiConfig(server.url)) as client:
        # The transport itself asks once more where nothing can have happened.
        server.drop(times=2)
        with pytest.raises(KubeError):
            await client.list(NODES)
        server.fail(429, "TooManyRequests", retry=7)
        with pytest.raises(ApiError) as caught:
            await client.list(NODES)
        assert caught.value.retry_after == 7
        # `ok`, which is no JSON.
        with pytest.raises(KubeError, match="not valid JSON"):
            await client._request_object("GET", "/healthz")
        url = server.url
    async with KubeClient(ApiConfig(url)) as client:
        with pytest.raises(KubeError):
            await client.list(NODES)


async def test_request_to_a_silent_server_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("weave_py.shared.kube_api.client.TIMING", TIMING._replace(request_timeout=0.2))
    async with ApiServer() as server, KubeClient(ApiConfig(server.url)) as client:
        server.hang()
        with pytest.raises(KubeError, match="the request timed out"):
            await client.list(NODES)


async def test_forbidden_request_is_repeated_only_just_after_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("weave_py.shared.kube_api.client.TIMING", TIMING._replace(server_start_retry=0))
    async with ApiServer() as server:
        # Each request takes one second.
        client = KubeClient(ApiConfig(server.url), clock=lambda: len(server.requests))

        async def count_attempts(refusals: int) -> int:
            before = len(server.requests)
            server.fail(403, times=refusals)
            with pytest.raises(ApiError, match="403"):
                await client.list(PODS)
            return len(server.requests) - before

        async def fail_to_connect() -> None:
            server.drop(method="POST")
            with pytest.raises(TransportError):
                await client.create(CONFIG_MAPS, MAP, "kube-system")

        async with client:
            assert await count_attempts(1) == 1

            await fail_to_connect()
            server.fail(403, times=3)
            assert (await client.create(CONFIG_MAPS, MAP, "kube-system"))["metadata"]["name"] == "weave-net"

            await fail_to_connect()
            attempts = int(TIMING.server_start) + 1
            assert await count_attempts(attempts) == attempts, "a right that is really missing is reported"
            assert await count_attempts(1) == 1


@pytest.mark.release
@pytest.mark.skipif(not shutil.which("openssl"), reason="openssl is not installed: apt-get install openssl")
async def test_server_certificate_is_verified_with_the_cluster_ca(tmp_path: Path) -> None:
    certificate, context = self_signed(tmp_path)
    async with ApiServer(tls=context) as server:
        async with KubeClient(ApiConfig(server.url, ca_file=certificate)) as client:
            assert (await client.list(NODES))["items"] == []
        async with KubeClient(ApiConfig(server.url)) as client:
            with pytest.raises(KubeError, match="certificate"):
                await client.list(NODES)
        endpoint = server.url.removeprefix("https://")
        for service, is_named in ((endpoint.partition(":")[0], True), ("127.0.0.9", False)):
            async with KubeClient(ApiConfig(f"https://{service}:1", ca_file=certificate)) as client:
                client.endpoint = endpoint
                with contextlib.nullcontext() if is_named else pytest.raises(KubeError, match="certificate"):
                    await client.list(NODES)
        (tmp_path / "bad").write_text("nothing")
        async with KubeClient(ApiConfig(server.url, ca_file=tmp_path / "bad")) as client:
            with pytest.raises(ApiConfigError, match="bad cannot be used"):
                await client.list(NODES)


@pytest.mark.release
@pytest.mark.skipif(not shutil.which("openssl"), reason="openssl is not installed: apt-get install openssl")
@pytest.mark.parametrize("authority", ["plain", "intermediate"])
async def test_typical_cluster_cas_are_accepted_despite_strict_defaults(tmp_path: Path, authority: str) -> None:
    certificate, context = signed_by(tmp_path, authority)
    async with ApiServer(tls=context) as server:
        async with KubeClient(ApiConfig(server.url, ca_file=certificate)) as client:
            assert (await client.list(NODES))["items"] == []
        # Another authority of the same name is still none.
        (tmp_path / "other").mkdir()
        other_ca, _ = signed_by(tmp_path / "other", authority)
        async with KubeClient(ApiConfig(server.url, ca_file=other_ca)) as client:
            with pytest.raises(KubeError, match="certificate verify failed"):
                await client.list(NODES)


def test_lines_of_any_size_are_split_correctly() -> None:
    rng = Random(5)
    for _ in range(200):
        lines = [bytes(rng.choices(b"ab", k=rng.randint(1, 9))) for _ in range(rng.randint(1, 9))]
        stream, cutter, out = b"\n".join(lines) + b"\n", LineSplitter(9), []
        while stream:
            size = rng.randint(1, 12)
            out += cutter.feed(stream[:size])
            stream = stream[size:]
        assert out == lines
    cutter = LineSplitter(9)
    with pytest.raises(KubeError):
        [cutter.feed(b"12345") for _ in range(2)]


def test_backoff_honours_retry_after() -> None:
    rng = Random(1)
    assert 7 <= retry_delay(1, rng, 7.0) <= 8
    assert retry_delay(1, rng, 86400.0) <= 121


@pytest.mark.release
@pytest.mark.parametrize("content", ["", "not a certificate"])
async def test_unusable_ca_bundle_is_a_config_error_on_every_attempt_until_it_is_repaired(
    tmp_path: Path, content: str
) -> None:
    bundle = tmp_path / "bundle.crt"
    bundle.write_text(content)
    credentials = Credentials(ApiConfig("https://127.0.0.1:1", ca_file=bundle), lambda: 0.0)
    for _ in range(2):
        with pytest.raises(ApiConfigError, match="cannot be used"):
            await credentials.load()
    bundle.write_bytes(self_signed(tmp_path)[0].read_bytes())
    assert isinstance((await credentials.load())[1], ssl.SSLContext)


def test_line_may_reach_the_limit_but_not_exceed_it() -> None:
    splitter = LineSplitter(4)
    assert [splitter.feed(chunk) for chunk in (b"ab", b"cd", b"\nefgh")] == [[], [], [b"abcd"]]
    with pytest.raises(KubeError, match="more than 4 bytes"):
        splitter.feed(b"i")


@pytest.mark.parametrize(
    ("scheme", "response", "cause"),
    [
        ("https", None, "connection refused"),
        ("http", b"", "the server closed the connection"),
        ("http", b"SSH-2.0\r\n\r\n", "the response is not valid HTTP"),
        ("http", b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n{", "the response was cut off"),
        ("https", b"HTTP/1.1 400 Bad Request\r\n\r\n", "TLS failed: [a-z ]+"),
    ],
)
async def test_transport_error_names_the_server_and_the_cause(scheme: str, response: bytes | None, cause: str) -> None:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1 << 16)
        writer.write(response or b"")
        writer.close()

    with socket.socket(socket.AF_INET6) as sock:
        sock.bind(("::1", 0))
        port = sock.getsockname()[1]
        async with (
            await asyncio.start_server(respond, sock=sock, start_serving=response is not None),
            KubeClient(ApiConfig(f"{scheme}://[::1]:{port}")) as client,
        ):
            with pytest.raises(KubeError, match=rf"^\[::1\]:{port}: {cause}$"):
                await client.list(NODES)
