"""The verifiers of older kernels accept every eBPF program. `script/test-verifiers` boots them in an emulator."""

import subprocess
from pathlib import Path

import pytest

from linux.bpf.elf import parse_object

pytestmark = [pytest.mark.release, pytest.mark.root, pytest.mark.timeout(1200)]

ROOT = Path(__file__).parents[1]
OBJECTS = sorted(ROOT.glob("fastdp/*.bpf.o"))
# r0 = r9, which is not initialised at the start of a program.
READ_R9 = bytes.fromhex("bf90000000000000")


def load_in_guest(*arguments):
    return subprocess.run([ROOT / "script/test-verifiers", *arguments], capture_output=True, text=True, check=False)


@pytest.mark.parametrize("kernel", ["5.10", "6.1", "6.12"])
def test_kernel_loads_every_program(kernel):
    done = load_in_guest(kernel)
    assert done.returncode == 0, done.stdout + done.stderr
    results = [line.partition(": ")[2] for line in done.stdout.splitlines() if line.startswith(f"Linux {kernel}.")]
    counts = {path.name: len(parse_object(path.read_bytes()).programs) for path in OBJECTS}
    assert counts
    assert sorted(results) == sorted(f"{name}: {count} of {count} programs loaded" for name, count in counts.items())


def test_refused_program_fails_with_the_message_of_the_verifier(tmp_path):
    image = (ROOT / "fastdp/anti_spoofing.bpf.o").read_bytes()
    name, program = next(iter(parse_object(image).programs.items()))
    start = program.instructions[:64]
    (tmp_path / "bad.bpf.o").write_bytes(image.replace(start, READ_R9 + start[8:]))
    done = load_in_guest("5.10", tmp_path / "bad.bpf.o")
    assert done.returncode == 1
    assert f"refuses {name} of bad.bpf.o" in done.stdout and "R9 !read_ok" in done.stdout, done.stdout + done.stderr
