"""Clients for HTTP/2 and WebSocket. As a program, a gRPC client that prints the outcome of each call."""

import socket
import sys
import time
from pathlib import Path

from h2 import config, connection, events, settings

_GOAWAY = 7


class Http2Client:
    """Sends header blocks as they are, valid or not."""

    def __init__(self, sock):
        lax = config.H2Configuration(validate_outbound_headers=False, normalize_outbound_headers=False)
        self._sock, self._session = sock, connection.H2Connection(lax)
        self._session.initiate_connection()
        self.responses = 0

    def begin_requests(self, method, path, count):
        """They are sent with the next request."""
        block = [(":method", method), (":scheme", "http"), (":authority", "api"), (":path", path)]
        for _ in range(count):
            self._session.send_headers(self._session.get_next_available_stream_id(), block, end_stream=True)

    def refuse_bodies(self):
        self._session.update_settings({settings.SettingCodes.INITIAL_WINDOW_SIZE: 0})

    def flush(self):
        self._sock.sendall(self._session.data_to_send())

    def send_request(self, method, path, *fields, body=b"", scheme="http", authority="api"):
        """Return the status; None if the stream or the connection was ended instead."""
        stream = self._session.get_next_available_stream_id()
        block = [(":method", method), (":scheme", scheme), (":authority", authority), (":path", path), *fields]
        self._session.send_headers(stream, block, end_stream=not body)
        if body:
            self._session.send_data(stream, body, end_stream=True)
        self.flush()
        while received := self._sock.recv(65536):
            for event in self._read_events(received):
                if isinstance(event, events.ResponseReceived) and event.stream_id == stream:
                    return int(dict(event.headers)[b":status"])
                if isinstance(event, events.ConnectionTerminated | events.StreamReset):
                    return None
        return None

    def await_responses(self, count):
        while self.responses < count:
            received = self._sock.recv(65536)
            assert received, "the connection has ended"
            self._read_events(received)

    def _read_events(self, received):
        found = self._session.receive_data(received)
        self.responses += sum(isinstance(event, events.ResponseReceived) for event in found)
        return found

    def ignore_goaway(self):
        """Read up to a GOAWAY, and go on as a client does that has not received it yet."""
        while True:
            head = self._sock.recv(9, socket.MSG_WAITALL)
            frame = head + self._sock.recv(int.from_bytes(head[:3]), socket.MSG_WAITALL)
            if head[3] == _GOAWAY:
                return
            self._session.receive_data(frame)


WEBSOCKET = (
    "Connection: upgrade",
    "Upgrade: websocket",
    "Sec-WebSocket-Version: 13",
    "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==",
)


def is_echoing(websocket):
    websocket.sendall(b"\x81\x81\0\0\0\0x")
    return websocket.recv(9) == b"\x81\x01x"


def _call_methods(target, stop_file=None):
    import grpc

    channel = grpc.insecure_channel(target, [("grpc.enable_http_proxy", 0)])

    def call_method(name):
        try:
            return channel.unary_unary(f"/shop.Cart/{name}")(b"", timeout=120).decode().rpartition(":")[0]
        except grpc.RpcError as error:
            return error.code().name

    if stop_file is None:
        echoes = channel.stream_stream("/shop.Cart/Chat")(iter([b"x"] * 100), timeout=120)
        print(*map(call_method, ("Get", "Delete", "Fail")), len(list(echoes)))
        return
    for _ in range(50_000):
        print("call:", call_method("Get"), flush=True)
        if Path(stop_file).exists():
            return
        time.sleep(0.01)


if __name__ == "__main__":
    _call_methods(*sys.argv[1:])
