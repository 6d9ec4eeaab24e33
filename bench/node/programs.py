"""Runs a container's program in the real node, and reads what it uses."""

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path

from bench.node import meter
from bench.node.layout import NODE_NAMESPACE
from lab.kubernetes import cgroups
from lab.net import LabError, inside

_CPU_CLOCK = 2
_PERIOD_US = 100_000
_PROFILE_ROWS, _PROFILED_STALLS = 120, 5


class Program:
    """`weave-kube` or `weave-npc`, with its child processes. `name` is that of its module in weave_py/programs."""

    def __init__(self, name: str, directory: Path, environment: Mapping[str, str], *, profiles: bool) -> None:
        self.name = name
        self.log, self._samples = directory / f"{name}.log", directory / f"{name}.samples"
        self._samples.unlink(missing_ok=True)
        command = [*inside(NODE_NAMESPACE), sys.executable, "-P", meter.__file__]
        command += [f"weave_py.programs.{name}", str(self._samples), "profile" if profiles else "stalls"]
        with self.log.open("wb") as log:
            self._process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment, start_new_session=True
            )

    def list_pids(self) -> list[int]:
        """Raises LabError if the program has ended."""
        if self._process.poll() is not None:
            raise LabError(f"weave-{self.name} has ended:\n{self.log.read_text()[-2000:]}")
        pid = self._process.pid
        return [pid, *map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())]

    def start_meter(self) -> None:
        self._process.send_signal(signal.SIGUSR2)

    @contextlib.contextmanager
    def limit_cpu(self, cores: float) -> Iterator[None]:
        """Limit the program as a container's `limits.cpu` does, and kill it at the end."""
        parents = [one.own for one in cgroups.list_hierarchies() if "cpu" in one.controllers.split(",")]
        group = (parents or [cgroups.ROOT])[0] / f"weave-bench-{time.monotonic_ns()}"
        cgroups.create_group([group])
        try:
            (group / ("cpu.cfs_quota_us" if parents else "cpu.max")).write_text(str(round(cores * _PERIOD_US)))
            for pid in self.list_pids():
                cgroups.join_group([group], pid)
            yield
        finally:
            cgroups.remove_group([group])

    def read_cpu_seconds(self) -> float:
        """Source: clock_getcpuclockid(3)."""
        return sum(time.clock_gettime(~pid << 3 | _CPU_CLOCK) for pid in self.list_pids())

    def read_memory(self, field: str) -> float:
        """Return VmRSS or VmHWM in MiB, plus the pages that child processes do not share with their parent."""
        parent, *children = self.list_pids()
        sources = [
            (f"/proc/{parent}/status", field),
            *((f"/proc/{pid}/smaps_rollup", "Private_Dirty") for pid in children),
        ]
        return sum(int(Path(path).read_text().partition(f"{key}:")[2].split()[0]) for path, key in sources) / 1024

    def count_descriptors(self) -> int:
        return sum(len(os.listdir(f"/proc/{pid}/fd")) for pid in self.list_pids())

    def read_map_memory(self) -> float:
        """Return the MiB of the open eBPF maps, which the kernel charges to the container."""
        sizes = {}
        for path in Path(f"/proc/{self._process.pid}/fdinfo").iterdir():
            with contextlib.suppress(FileNotFoundError):
                if match := re.search(r"memlock:\s+(\d+)\nmap_id:\s+(\d+)", path.read_text()):
                    sizes[match[2]] = int(match[1])
        return sum(sizes.values()) / 2**20

    def read_longest_stall(self, since: float) -> float:
        return max((used for _, used, subject in self._read_samples(since) if subject == meter.STALL), default=0.0)

    def write_profile(self, phase: str, since: float, until: float) -> None:
        """Write the functions that used the most CPU time between two monotonic times, and in the longest stalls."""
        samples = list(self._read_samples(since))
        stacks = [sample for sample in samples if sample[2] != meter.STALL]
        sections = {"under steady load": [sample for sample in stacks if sample[0] <= until]}
        sections["while local pods start"] = [sample for sample in stacks if sample[0] > until]
        stalls = sorted(((used, at) for at, used, subject in samples if subject == meter.STALL), reverse=True)
        for remaining, end in stalls[:_PROFILED_STALLS]:
            section = sections[f"a stall of {remaining:.3f} s at {end}"] = []
            for sample in reversed(stacks):
                if sample[0] <= end and sample[2].startswith("loop") and sum(row[1] for row in section) < remaining:
                    section.append(sample)
        text = "\n".join(f"# {title}\n{_format_profile(section)}" for title, section in sections.items())
        self._samples.with_name(f"{self.name}-{phase}.profile").write_text(text)

    def _read_samples(self, since: float) -> Iterator[tuple[float, float, str]]:
        for at, used, subject in map(str.split, self._samples.read_text().splitlines()):
            if float(at) >= since:
                yield float(at), float(used), subject


def _format_profile(samples: list[tuple[float, float, str]]) -> str:
    total, own = Counter[str](), Counter[str]()
    for _, used, subject in samples:
        stack = subject.split(";")
        total.update(dict.fromkeys(stack, round(used * 1e6)))
        own[stack[-1]] += round(used * 1e6)
    rows = (f"{used / 1e3:9.0f} {own[name] / 1e3:8.0f}  {name}\n" for name, used in total.most_common(_PROFILE_ROWS))
    return "total, ms  own, ms\n" + "".join(rows)
