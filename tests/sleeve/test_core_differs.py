"""The core behaves exactly like plain Python, also with sanitizers."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from mesh.names import PeerName
from overlay.groups import OTHER_GROUPS
from sleeve.datagram import SealedSession, frame_header
from tests.sleeve.nodes import KEY, NO_CORE
from tests.sleeve.stacks import FAR, LOCAL, REMOTE, Stack

pytest.importorskip("sleeve._sleeve", reason=NO_CORE)
ROOT = Path(__file__).parents[2]


def differ(*arguments: str, **environment: str) -> str:
    """What the comparison says; it must end well."""
    command = [sys.executable, "-m", "tests.sleeve.differ", *arguments]
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=500, check=False, cwd=ROOT, env={**os.environ, **environment}
    )
    assert done.returncode == 0, done.stdout[-1000:] + done.stderr[-4000:]
    return done.stdout


def test_the_core_does_what_plain_python_does() -> None:
    assert "no difference" in differ("--seconds", "8", "--seed", "1")


@pytest.mark.parametrize("packets", ["native", "python"])
@pytest.mark.parametrize(
    ("source", "senders"),
    [
        pytest.param(2, ((3, 0), (2, 1)), id="a neighbour's own floods come from itself"),
        pytest.param(4, ((3, 1), (2, 0), (3, 1)), id="others' come from whoever is first"),
    ],
)
def test_copies_of_floods(packets: str, source: int, senders: tuple[tuple[int, int], ...]) -> None:
    stack = Stack(packets)
    try:
        frame = b"\xff" * 6 + {2: REMOTE, 4: FAR}[source] + bytes(50)
        body = frame_header(PeerName(source), PeerName(1), len(frame)) + frame
        for sender, expected in senders:
            stack.ears[sender].send(body)
            stack.settle()
            assert len(stack.injected()) == expected
            assert source == 4 or len(stack.heard()) == expected
        assert stack.path.counts["duplicate-flood"] + stack.router.counts["duplicate-flood"] == 1
    finally:
        stack.close()


def test_the_core_keeps_the_groups_of_each_source_apart() -> None:
    stack = Stack("native")
    one, two = b"\x01\0\x5e\7\7\7", b"\x33\x33\0\1\0\7"

    def reached(source: int, group: bytes) -> list[int]:
        frame = group + {1: LOCAL, 2: REMOTE}[source] + bytes(50)
        if source == 1:
            stack.tap.send(bytes(10) + frame)
        else:
            stack.ears[2].send(frame_header(PeerName(2), PeerName(1), len(frame)) + frame)
        stack.settle()
        return sorted(sent[0] for sent in stack.heard())

    try:
        writer = stack.router.writer
        for source in (1, 2):
            writer.flooded(PeerName(source))
        stack.router._flood = None  # The core must do without Python.
        for trees, expected in [
            ({1: {one: (6,), OTHER_GROUPS: (2,)}, 2: {two: (3,), OTHER_GROUPS: ()}}, [[6], [2], [], [3]]),
            ({1: {OTHER_GROUPS: (2,)}, 2: {one: (3,), OTHER_GROUPS: ()}}, [[2], [2], [3], []]),
            ({1: {OTHER_GROUPS: (3, 6)}}, [[3, 6], [3, 6], [3], [3]]),
            ({}, [[2, 3, 6], [2, 3, 6], [3], [3]]),
        ]:
            writer.branches = lambda source, trees=trees: trees.get(source, {})
            writer.regroup()
            assert [reached(source, group) for source in (1, 2) for group in (one, two)] == expected
    finally:
        stack.close()


def test_sealed_bytes_are_those_of_secretbox_for_every_length() -> None:
    stack = Stack("native")
    try:
        ear = stack.ears[2]
        ear.heard()
        channel = next(link for link in stack.data_path.links() if link.peer == 2).channel
        other = SealedSession(PeerName(1), KEY, outbound=True)
        for size in [*range(14, 3000), 8191, 8192, 40000, 65463]:
            frame = bytes((size & 0xFF,)) * size
            channel.send_alone(PeerName(1), PeerName(2), frame, False)
            datagram = ear.sock.recv(65536)
            other._sequence[False] = int.from_bytes(datagram[6:14], "big")
            assert datagram == other.seal(frame_header(PeerName(1), PeerName(2), size) + frame, False)
    finally:
        stack.close()


@pytest.fixture(scope="module")
def sanitized(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A core built with the address and undefined-behaviour sanitizers."""
    directory = tmp_path_factory.mktemp("sanitized")
    command = [sys.executable, "setup.py", "-q", "build_ext", "--build-lib", str(directory)]
    command += ["--build-temp", str(directory / "temp")]
    environment = {**os.environ, "WEAVE_SANITIZE": "1"}
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=300, check=False, cwd=ROOT, env=environment
    )
    if "asan" in done.stderr:
        pytest.skip("the compiler has no sanitizers: apt-get install gcc")
    assert list(directory.glob("sleeve/_sleeve*.so")), done.stderr[-2000:]
    return directory


def runtime(name: str) -> str:
    """The compiler's library of this name."""
    return subprocess.run(
        ["gcc", f"-print-file-name={name}"], capture_output=True, text=True, timeout=300, check=True
    ).stdout.strip()


@pytest.mark.slow
@pytest.mark.parametrize(
    "seconds", ["12", pytest.param("300", marks=[pytest.mark.long, pytest.mark.timeout(600)])]
)
def test_no_sanitizer_finds_anything(sanitized: Path, seconds: str) -> None:
    output = differ(
        "--seconds", seconds, "--seed", "100000", "--core", str(sanitized),
        LD_PRELOAD=f"{runtime('libasan.so')} {runtime('libubsan.so')}",
        ASAN_OPTIONS="detect_leaks=0",
    )  # fmt: skip
    assert "no difference" in output


def test_what_a_closed_link_left_behind_changes_no_other_frame() -> None:
    stack = Stack("native")
    try:
        closed, other = (next(link for link in stack.data_path.links() if link.peer == peer).channel for peer in (2, 6))
        stack.ears[6].heard()
        for size in (700, 1300, 1300):
            closed.send(PeerName(1), PeerName(2), bytes(size), True)
        closed.close()
        stack.settle()
        frame = bytes(range(250)) * 5
        other.send(PeerName(1), PeerName(6), frame, True)
        stack.settle()
        assert [sent[4] for sent in stack.ears[6].heard()[0]] == [frame]
    finally:
        stack.close()
