"""The C extension's AEGIS-256 datagrams are those of libsodium, and a forged one leaves no plaintext."""

import asyncio
import ctypes
import ctypes.util
import socket
import subprocess
from pathlib import Path
from random import Random
from typing import Any, cast

import pytest
from nacl.bindings import crypto_aead_aegis256_encrypt

from mesh.base.interfaces import ConnectionParams
from mesh.base.names import PeerName, peer_name_to_bytes
from sleeve.datagram import DF_BIT, frame_header
from tests.sleeve.nodes import NO_CORE

CORE = Path(__file__).parents[2] / "sleeve" / "core"
KEY, TAG_BYTES = bytes(range(32)), 16
SENDER, RECEIVER = PeerName(1), PeerName(2)
SIZES = (*range(100), 1404, 9000, 65463)

native = pytest.importorskip("sleeve.native", reason=NO_CORE)
pytestmark = pytest.mark.skipif(not native.NativePath.cipher, reason="no AES instructions: another processor")


def encrypt_datagram(key: bytes, sequence: int, body: bytes) -> bytes:
    """libsodium's tag has 32 bytes; the XOR of its halves is the tag of 16 bytes."""
    number = sequence.to_bytes(8, "big")
    encrypted = crypto_aead_aegis256_encrypt(body, None, number.ljust(32, b"\0"), key)
    halves = zip(encrypted[-2 * TAG_BYTES : -TAG_BYTES], encrypted[-TAG_BYTES:], strict=True)
    return peer_name_to_bytes(SENDER) + number + bytes(a ^ b for a, b in halves) + encrypted[: len(body)]


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    built = tmp_path_factory.mktemp("aegis") / "aegis"
    flags = ("-std=gnu11", "-O1", "-g", "-fsanitize=address,undefined", "-D_GNU_SOURCE", f"-I{CORE}")
    sources = (CORE / "aegis.c", Path(__file__).with_name("aegis.c"))
    subprocess.run(["cc", *flags, *map(str, sources), "-lsodium", "-o", str(built)], check=True, timeout=300)
    return built


def decrypt_datagrams(program: Path, datagrams: list[bytes]) -> list[str]:
    lines = "".join(f"{datagram.hex()}\n" for datagram in datagrams)
    done = subprocess.run([program, KEY.hex()], input=lines, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


def test_datagrams_of_libsodium_are_decrypted(program: Path) -> None:
    bodies = [Random(size).randbytes(size) for size in SIZES]
    datagrams = [encrypt_datagram(KEY, DF_BIT | len(body), body) for body in bodies]
    assert decrypt_datagrams(program, datagrams) == [f"1:{body.hex()}" for body in bodies]


def test_changed_datagram_is_refused_and_its_plaintext_overwritten(program: Path) -> None:
    rng = Random(1)
    datagrams = [bytearray(encrypt_datagram(KEY, size, rng.randbytes(size))) for size in SIZES]
    for datagram in datagrams:
        datagram[rng.randrange(6, len(datagram))] ^= 1 << rng.randrange(8)
    assert decrypt_datagrams(program, list(map(bytes, datagrams))) == [f"0:{'00' * size}" for size in SIZES]


@pytest.mark.parametrize("outbound", [False, True])
async def test_c_extension_encrypts_every_length_as_libsodium_does(outbound: bool) -> None:
    key = ctypes.create_string_buffer(32)
    label = bytes((0x80 * outbound,)) + b"sleeve aegis256"
    ctypes.CDLL(ctypes.util.find_library("sodium")).crypto_core_hsalsa20(key, label, KEY, None)
    path = native.NativePath(asyncio.get_running_loop(), SENDER, "127.0.0.1", 0)
    params = ConnectionParams(RECEIVER, "", 7, KEY, ("127.0.0.1", 0), ("127.0.0.1", 0), outbound, {})
    channel = path.open_channel(params, cast(Any, None), path.cipher)
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as receiver:
            receiver.bind(("127.0.0.1", 0))
            receiver.settimeout(10)
            channel.set_remote(receiver.getsockname())
            for sequence, size in enumerate(SIZES):
                frame = Random(size).randbytes(size)
                channel.send_alone(SENDER, RECEIVER, frame, False)
                body = frame_header(SENDER, RECEIVER, size) + frame
                assert receiver.recv(65536) == encrypt_datagram(key.raw, sequence, body), size
    finally:
        channel.close()
        path.close()
