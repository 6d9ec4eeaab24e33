"""Fuzz targets for the data path `tcp`: its control messages, and the announcements of links without UDP."""

from mesh.overlay.forwarding import FrameRouter
from mesh.overlay.tcp_fallback import decode_announcement
from tests.fuzz.target import Target
from tests.mesh.overlay.fakes import LOG, Tap, View, World
from tests.mesh.overlay.test_tcp_path import Link
from tests.vectors import load


def _receive_control_message(data: bytes) -> None:
    link, world = Link(Extensions=""), World({1: {2}, 2: {1, 3}, 3: {2}})
    links = {2: link.connection}
    link.path.attach(
        FrameRouter(View(world, 1), Tap(world, 1), links.get, clock=float, log=LOG, marks_floods=links.__contains__)
    )
    link.connection.on_control_message(7, b"\1" + data)


def _load_messages(file: str, skip: int) -> list[bytes]:
    return [bytes.fromhex(vector["message"])[skip:] for vector in load("overlay", file)]


TARGETS = {
    "control": Target(_receive_control_message, (), [b"\1\3", *_load_messages("tcp-frames.json", 2)]),
    "announcement": Target(decode_announcement, (), _load_messages("tcp-links.json", 0)),
}
