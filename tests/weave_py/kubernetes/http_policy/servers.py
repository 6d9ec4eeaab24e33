"""The servers in a proxied pod. They append each request's path to the file in their argument."""

import asyncio
import contextlib
import http.server
import resource
import socket
import socketserver
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

HTTP, SECOND, CARELESS, HTTP2, ABSENT, UNPROXIED, GRPC = 80, 81, 82, 83, 84, 90, 50051


def _record_request(text):
    with open(sys.argv[1], "a", errors="replace") as log:
        print(text, file=log)


class CarelessHandler(http.server.BaseHTTPRequestHandler):
    """Never reads a body, and so takes it for the next request."""

    protocol_version = "HTTP/1.1"

    def do_POST(self):
        _record_request(f"{self.path} {self.headers.get('upgrade', '')}")
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")

    do_GET = do_OPTIONS = do_CONNECT = do_POST  # noqa: N815


class Http2Handler(socketserver.BaseRequestHandler):
    """Accepts any header block."""

    def handle(self):
        from h2 import config, connection, events

        self.request.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        session = connection.H2Connection(config.H2Configuration(client_side=False, validate_inbound_headers=False))
        session.initiate_connection()
        while received := self.request.recv(65536):
            for event in session.receive_data(received):
                if isinstance(event, events.RequestReceived):
                    _record_request(event.headers)
                    session.send_headers(event.stream_id, [(":status", "200")], end_stream=True)
            self.request.sendall(session.data_to_send())


def _start_grpc():
    import grpc

    peer = grpc.unary_unary_rpc_method_handler(lambda _, context: context.peer().encode())
    fail = grpc.unary_unary_rpc_method_handler(lambda _, context: context.abort(grpc.StatusCode.NOT_FOUND, "none"))
    chat = grpc.stream_stream_rpc_method_handler(lambda requests, _: requests)
    cart = grpc.method_handlers_generic_handler("shop.Cart", {"Get": peer, "Delete": peer, "Fail": fail, "Chat": chat})
    server = grpc.server(ThreadPoolExecutor(8), [cart])
    server.add_insecure_port(f"[::]:{GRPC}")
    server.start()
    return server


async def _serve_http():
    from aiohttp import web

    async def answer_request(request):
        _record_request(request.raw_path)
        if request.path.endswith("/socket"):
            await (response := web.WebSocketResponse()).prepare(request)
            async for message in response:
                await response.send_str(message.data)
            return response
        if request.path.endswith("/events"):
            await (response := web.StreamResponse()).prepare(request)
            await response.write(b"first")
            await asyncio.Event().wait()
        if request.path.endswith("/large"):
            return web.Response(body=bytes(1 << 20))
        size = sum([len(chunk) async for chunk in request.content.iter_any()])
        return web.Response(text=str(size or request.remote))

    server = web.Server(answer_request, access_log=None, max_field_size=1 << 16)
    for port in (HTTP, SECOND, UNPROXIED):
        await asyncio.get_running_loop().create_server(server, port=port, backlog=1000)
    await asyncio.Event().wait()


if __name__ == "__main__":
    for port, handler in ((CARELESS, CarelessHandler), (HTTP2, Http2Handler)):
        threading.Thread(target=socketserver.ThreadingTCPServer(("", port), handler).serve_forever, daemon=True).start()
    resource.setrlimit(resource.RLIMIT_NOFILE, resource.getrlimit(resource.RLIMIT_NOFILE)[1:] * 2)
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(_start_grpc().stop, None)
        asyncio.run(_serve_http())
