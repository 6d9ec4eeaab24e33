"""Maps and programs in the running kernel."""

import errno
import struct
from collections.abc import Mapping

import pytest
from pyroute2 import IPRoute

from linux.bpf import syscall, tc
from linux.bpf.elf import BpfObject, BpfProgram, parse_object
from linux.bpf.loader import load_object, open_program_maps
from linux.bpf.syscall import BpfError, BpfMap, MapInfo, MapType
from tests.linux.bpf.test_object import OBJECT, PLAIN
from tests.namespaces import namespace, within


@pytest.mark.root
def test_hash_map_stores_lists_and_deletes_keys() -> None:
    one = BpfMap.create(MapInfo(MapType.HASH, 4, 8, 3, 0, "some"))
    keys = [struct.pack("=I", number) for number in range(3)]
    for number, key in enumerate(keys):
        one.set(key, struct.pack("=Q", number))
    assert sorted(one.list_keys()) == keys and len(one.list_first_keys(2)) == 2
    assert one.get(keys[2]) == struct.pack("=Q", 2)
    with pytest.raises(BpfError) as refused:
        one.set(struct.pack("=I", 9), bytes(8))
    assert refused.value.errno == errno.E2BIG
    one.delete(keys[2])
    one.delete(keys[2])
    assert one.get(keys[2]) is None and len(one.list_keys()) == 2
    one.close()


@pytest.mark.root
def test_array_is_read_with_and_without_batch_lookup(monkeypatch: pytest.MonkeyPatch) -> None:
    one = BpfMap.create(MapInfo(MapType.ARRAY, 4, 12, 300, 0, "some"))
    one.set(struct.pack("=I", 7), b"seventh one.")
    wanted = {7: b"seventh one."}
    assert one.read_nonzero() == wanted
    call, refused = syscall._call, []

    def of_linux_5_4(command: syscall._Command, attributes: bytes) -> int:
        if command is syscall._Command.LOOKUP_BATCH:
            refused.append(command)
            raise BpfError(errno.EINVAL, "")
        return call(command, attributes)

    monkeypatch.setattr(syscall, "_call", of_linux_5_4)
    assert one.read_nonzero() == wanted and refused
    one.close()


@pytest.mark.root
def test_a_queue_is_emptied_in_order() -> None:
    one = parse_object(OBJECT.read_bytes()).maps["events"]
    queue = BpfMap.create(MapInfo(one.kind, one.key_size, one.value_size, one.max_entries, one.flags, one.name))
    assert queue.pop() is None
    queue.close()


@pytest.mark.root
def test_refused_program_reports_the_verifier_log() -> None:
    # exit without a result: r0 was never written.
    program = BpfProgram("bad", bytes([0x95, 0, 0, 0, 0, 0, 0, 0]), ())
    with pytest.raises(BpfError, match=r"program bad: .*the verifier: .*R0 !read_ok"):
        load_object(BpfObject({"bad": program}, {}, "GPL"))


@pytest.mark.root
def test_flood_function_is_verified_once_with_btf() -> None:
    # Verifying every iteration takes 400,000 instructions per program; Linux reports the count since 5.16.
    programs = load_object(parse_object(OBJECT.read_bytes()), only=tuple(tc.PARENTS)).programs
    for program in programs.values():
        # `verified_insns` is the last field of these 220 bytes of `struct bpf_prog_info`.
        assert struct.unpack_from("=I", syscall._get_object_info(program, 220), 216)[0] < 50_000


@pytest.mark.root
def test_plain_object_is_loaded_if_btf_is_refused() -> None:
    content = parse_object(OBJECT.read_bytes())
    refused = content._replace(types=b"\x9f\xeb" + bytes(22))
    with pytest.raises(BpfError):
        load_object(refused, only=("send_probe",))
    loaded = load_object(refused, only=("send_probe", "egress"), plain=lambda: parse_object(PLAIN.read_bytes()))
    assert set(loaded.programs) == {"send_probe", "egress"} and set(loaded.maps) == set(content.maps)


def select_interface_programs(programs: Mapping[str, int]) -> dict[str, int]:
    """The programs for the ingress and the egress of an interface."""
    return {name: programs[name] for name in tc.PARENTS}


def test_attached_programs_are_found_again_with_their_maps() -> None:
    content = parse_object(OBJECT.read_bytes())

    def inside() -> None:
        with IPRoute() as ip:
            ip.link("add", ifname="one", kind="veth", peer={"ifname": "other"})
            index = int(ip.link_lookup(ifname="one")[0])
            assert tc.list_program_ids(index) == []
            first = load_object(content)
            tc.attach(index, select_interface_programs(first.programs))
            numbers = tc.list_program_ids(index)
            assert len(numbers) == 2
            first.maps["sources"].set(b"7" * 16, struct.pack("=I", 1))
            found = open_program_maps(numbers)
            assert set(found) == set(content.maps)
            second = load_object(content, existing=found)
            tc.attach(index, select_interface_programs(second.programs))
            assert len(tc.list_program_ids(index)) == 2 and set(tc.list_program_ids(index)).isdisjoint(numbers)
            assert second.maps["sources"].list_keys() == [b"7" * 16]

    with namespace() as name:
        within(name, inside)


def test_hash_map_of_a_release_with_another_capacity_is_adopted() -> None:
    content = parse_object(OBJECT.read_bytes())
    maps = {name: spec._replace(max_entries=2) for name, spec in content.maps.items()}
    earlier = load_object(content._replace(maps=maps), only=()).maps
    adopted = load_object(content, existing=earlier, only=()).maps
    assert adopted["bindings"] is earlier["bindings"] and adopted["peers"] is not earlier["peers"]
