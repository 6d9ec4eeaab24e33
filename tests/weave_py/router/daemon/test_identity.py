"""Peer names from machine ids, equal to Weave Net's (`weaver --print-peer-name --host-root`)."""

from contextlib import closing
from pathlib import Path

import pytest

from linux.errors import HostError
from mesh.base.names import PeerName
from weave_py.router.daemon.identity import (
    SystemIds,
    derive_peer_name,
    detect_move,
    hashed_name,
    read_ids,
    read_machine,
)
from weave_py.shared.store.machine import Machine, record_home
from weave_py.shared.store.store import Store

MACHINE_ID = b"0123456789abcdef0123456789abcdef\n"
UUID = b"4C4C4544-0042-3510-8054-B4C04F4D3332\n"


@pytest.mark.parametrize(
    ("machine_id", "uuid", "name"),
    [
        (MACHINE_ID, UUID, "b2:90:48:6f:19:ae"),
        (b"", UUID, "f6:28:7b:e2:f2:77"),
        (MACHINE_ID, b"", "0a:39:ab:6e:42:c6"),
        (b"aaaabbbbccccddddeeeeffff00001111\n", b"", "42:35:1d:71:f3:a6"),
        (MACHINE_ID, b"4C4C4544-0043-3010-8052-B4C04F4E3132\n", "ca:da:e7:ea:08:da"),
        (b"\n", b"", "f6:c1:1a:32:5a:7b"),
    ],
)
def test_peer_names_equal_those_of_weave_net(machine_id: bytes, uuid: bytes, name: str) -> None:
    assert hashed_name(SystemIds(machine_id, uuid)) == name


def put(root: Path, path: str, content: bytes) -> None:
    file = root / path
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(content)


def test_blank_ids_are_an_error(tmp_path: Path) -> None:
    with pytest.raises(HostError, match=r"All system IDs are blank: .* --name"):
        derive_peer_name(str(tmp_path), str(tmp_path))


def test_ids_are_read_from_the_fallback_files(tmp_path: Path) -> None:
    put(tmp_path, "var/lib/dbus/machine-id", b"m\n")
    put(tmp_path, "sys/hypervisor/uuid", b"h\n")
    assert read_ids(str(tmp_path), str(tmp_path / "sys")) == SystemIds(b"m\n", b"h\n")
    put(tmp_path, "etc/machine-id", b"e\n")
    put(tmp_path, "sys/class/dmi/id/product_uuid", b"u\n")
    assert read_ids(str(tmp_path), str(tmp_path / "sys")) == SystemIds(b"e\n", b"u\n")


def test_an_empty_machine_id_is_not_replaced(tmp_path: Path) -> None:
    put(tmp_path, "etc/machine-id", b"")
    put(tmp_path, "var/lib/dbus/machine-id", MACHINE_ID)
    put(tmp_path, "sys/class/dmi/id/product_uuid", UUID)
    assert derive_peer_name(str(tmp_path), str(tmp_path / "sys")) == "f6:28:7b:e2:f2:77"


def test_an_unreadable_id_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "etc/machine-id").mkdir(parents=True)
    with pytest.raises(HostError, match="machine-id: Is a directory; the peer name depends on it"):
        derive_peer_name(str(tmp_path), str(tmp_path))


@pytest.mark.parametrize(
    ("files", "is_move"),
    [
        ({}, False),
        ({"etc/machine-id": b"other"}, True),
        ({"class/dmi/id/product_uuid": b"other"}, True),
        ({"class/dmi/id/product_uuid": UUID.lower()}, False),
        ({"etc/machine-id": b"", "class/dmi/id/product_uuid": b""}, False),
        ({"etc/machine-id": b"other", ".dockerenv": b""}, False),
        ({"etc/machine-id": b"other", "run/.containerenv": b""}, False),
        ({"etc/machine-id": b"other", ".dockerenv": b"", "run/systemd/system/unit": b""}, True),
    ],
)
def test_state_has_moved_only_if_a_lasting_id_differs(tmp_path: Path, files: dict[str, bytes], is_move: bool) -> None:
    def start(changes: dict[str, bytes]) -> bool:
        for name, content in changes.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_bytes(content)
        return detect_move(store, read_machine(str(tmp_path), str(tmp_path)))

    with closing(Store(f"{tmp_path}/")) as store:
        store.set_peer_name(PeerName(1))
        assert not start({"etc/machine-id": MACHINE_ID, "class/dmi/id/product_uuid": UUID})
        assert [start(files), start({})] == [is_move, is_move]
        store.set_peer_name(PeerName(2))
        assert not start({}), "a new name has no other machine"


@pytest.mark.parametrize(("machine_id", "is_uuid_compared"), [("id", False), ("other", True)])
def test_product_uuid_that_changes_alone_needs_only_one_confirmation(tmp_path, machine_id, is_uuid_compared):
    with closing(Store(f"{tmp_path}/")) as store:
        store.set_peer_name(PeerName(1))
        home, moved = Machine("id", "first"), Machine(machine_id, "second")
        assert not detect_move(store, home)
        assert detect_move(store, moved)
        record_home(store, moved.confirm(home))
        assert not detect_move(store, moved)
        assert detect_move(store, Machine(machine_id, "third")) == is_uuid_compared
        assert detect_move(store, Machine("clone", "second"))
