"""The compiled BPF objects match their source, can be parsed, and are refused if damaged."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from fastdp.maps import (
    COUNTS,
    CPU_SIZE,
    FLOODS_SIZE,
    MAX_LINKS,
    OFFLOAD_LAYOUT,
    ROUTER,
    SHARED_DIRECT_OFFSET,
    TREE_SIZE,
    UPCALL_SIZE,
    FloodTree,
    KernelPathKind,
    KernelRoute,
    ProgramConfig,
    pack_address,
    pack_deadline,
)
from fastdp.offload_maps import NO_KERNEL_LINK, OFFLOAD_COUNTS, OFFLOAD_CPU_SIZE, KernelBinding, OffloadSettings
from fastdp.offload_state import OFFLOAD_MAPS
from linux.bpf.elf import ObjectError, parse_object
from mesh.overlay.mac import KEY_BYTES

ROOT = Path(__file__).parents[3]
SOURCE = ROOT / "fastdp/include/forwarding.h"
OBJECT = ROOT / "fastdp/fastdp.bpf.o"
PLAIN = ROOT / "fastdp/fastdp-plain.bpf.o"
OFFLOAD = ROOT / "fastdp/offload.bpf.o"
CLANG = "14"


def clang_version() -> str:
    if shutil.which("clang") is None:
        return ""
    output = subprocess.run(["clang", "--version"], capture_output=True, text=True, check=True, timeout=300).stdout
    match = re.search(r"clang version (\d+)", output)
    return match[1] if match else ""


@pytest.mark.gate
def test_committed_object_equals_the_compiled_source(tmp_path: Path) -> None:
    version = clang_version()
    if version != CLANG:
        pytest.skip(f"no clang {CLANG}, which made the objects: apt-get install clang llvm (Debian 12)")
    subprocess.run([ROOT / "script/build-bpf", tmp_path], check=True, timeout=300)
    for path in (ROOT / "fastdp").glob("*.bpf.o"):
        assert (tmp_path / path.name).read_bytes() == path.read_bytes(), "run script/build-bpf, commit what it made"


@pytest.mark.parametrize("path", [OBJECT, PLAIN], ids=["with types", "plain"])
def test_object_contains_the_expected_programs_and_maps(path: Path) -> None:
    match = parse_object(path.read_bytes())
    assert set(match.programs) == {
        "egress",
        "ingress",
        "ingress_bypass",
        "bypass",
        "send_probe",
    }
    assert match.licence == "Dual MIT/GPL"
    sizes = {name: (spec.key_size, spec.value_size) for name, spec in match.maps.items()}
    assert sizes == {
        "config": (4, len(ProgramConfig(0, 0, 0, 0, 0).pack())),
        "announcements": (KEY_BYTES, 8),
        "bridge_mtu": (4, 4),
        "checks_senders": (4, 4),
        "router": (4, ROUTER.size),
        "peers": (4, len(KernelRoute(KernelPathKind.NONE).pack())),
        "trees": (4, TREE_SIZE),
        "sources": (16, 4),
        "hold_downs": (4, len(pack_deadline(0))),
        "remotes": (8, len(pack_address(0, 0))),
        "locals": (8, len(pack_address(0, 0))),
        "events": (0, 8),
        "cpus": (4, CPU_SIZE),
        "floods": (4, FLOODS_SIZE),
        "shared_links": (4, SHARED_DIRECT_OFFSET + 24 * MAX_LINKS),
        "relayed": (0, 4),
        "link_mtus": (4, 4),
        "replies": (4, 16),
        "bindings": (16, len(KernelBinding(bytes(6), None).pack())),
        "short_ids": (8, 4),
        "requests": (4, 4 << 15),
    }
    assert len(FloodTree((1,), False).pack()) == TREE_SIZE
    assert all(name in match.maps for program in match.programs.values() for _, name in program.references)


def test_offload_object_matches_its_python_definitions() -> None:
    offload, text = parse_object(OFFLOAD.read_bytes()), (ROOT / "fastdp/include/offload.h").read_text()
    shared = {name: spec for name, spec in offload.maps.items() if name not in OFFLOAD_MAPS}
    assert shared.items() <= parse_object(OBJECT.read_bytes()).maps.items()
    assert [offload.maps[name].value_size for name in ("settings", "links", "bindings", "offload_cpus")] == [
        len(OffloadSettings.unpack(None).pack()),
        len(NO_KERNEL_LINK),
        len(KernelBinding(bytes(6), None).pack()),
        OFFLOAD_CPU_SIZE,
    ]
    names = re.search(r"enum offload_count \{(.*?)OFFLOAD_COUNTS", text, re.S)
    assert names is not None
    assert re.findall(r"[\w-]+", names[1].lower().replace("_", "-")) == list(OFFLOAD_COUNTS)
    assert f"#define OFFLOAD_LAYOUT {OFFLOAD_LAYOUT}\n" in text


def test_called_functions_are_appended_to_the_program() -> None:
    match = parse_object(OBJECT.read_bytes())
    assert not parse_object(PLAIN.read_bytes()).types
    assert match.types and len(match.programs["send_probe"].functions) == 1
    egress = match.programs["egress"]
    (first, _), (second, _), (third, _) = egress.functions
    calls = [
        at + 1 + int.from_bytes(egress.instructions[at * 8 + 4 : at * 8 + 8], "little", signed=True)
        for at in range(len(egress.instructions) // 8)
        # A call whose source register marks it as a BPF-to-BPF call.
        if egress.instructions[at * 8 : at * 8 + 2] == b"\x85\x10"
    ]
    assert first == 0 and sorted(calls) == [second, third]


def test_c_and_python_definitions_agree() -> None:
    text = SOURCE.read_text()
    names = re.search(r"enum count \{(.*?)COUNTS", text, re.S)
    assert names is not None
    in_source = [name.strip().lower().replace("_", "-") for name in names[1].split(",") if name.strip()]
    assert [name.removesuffix("-dropped") for name in in_source] == list(COUNTS)
    assert UPCALL_SIZE == 24


@pytest.mark.parametrize(
    "change",
    [
        lambda data: b"",
        lambda data: b"\x7fELF" + bytes(200),
        lambda data: data[:100],
        lambda data: data[:18] + b"\x3e\0" + data[20:],
        lambda data: data.replace(b"maps\0", b"mups\0"),
        lambda data: data[:-64],
    ],
    ids=["nothing", "no sections", "cut short", "other machine", "no maps", "cut at the end"],
)
def test_damaged_object_is_refused(change: object) -> None:
    assert callable(change)
    with pytest.raises(ObjectError):
        parse_object(change(OBJECT.read_bytes()))
