"""Measures interruptions of containers' traffic while hosts change over between routers, by UDP and by TCP.

    WEAVE_NET_ROUTER=/path/to/weaver script/bench changeover [--only WORDS]
    WEAVE_NET_ROUTER=... WEAVE_GUEST_ACCEL=icount script/test-guest bench changeover      with Open vSwitch

Three hosts with a container that talks each, and one beside it on the first host that only answers. One host after the
other changes, and all pairs with an end there count. Without a Weave Net 2.8 router its rows are left out.
"""

import argparse
import contextlib
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from lab.net import require_root
from lab.router import RANGE, wait_until
from lab.silence import Silences
from tests.clusters import Attached, Cluster, cluster, mesh_links

_HOSTS = (1, 2, 3)
_ANSWERS = 11
# Seconds of talk after a change before the next one: TCP's last retransmission may be as late.
_AFTER = 3.0
# A silence counts only once a pair has talked.
_BEFORE_S = 0.5


def change(made: Cluster, number: int, *flags: str, real: bool, fastdp: bool) -> None:
    """Another router in the place of a host's. Ours starts beside the one that runs, like 'weave launch --replace'."""
    router = made.routers[number]
    others = [other for other in _HOSTS if other != number]
    made.foreign = made.foreign | {number} if real else made.foreign - {number}
    made.fastdp = fastdp
    if real:
        if router.foreign is None:
            # The command ends the router itself, as one that 'weave launch' started.
            (router.directory / "weaver.pid").write_text(str(router.pid))
            router.weave("stop", "--hand-back", "--db-prefix", str(router.directory / "weave"))
        router.stop()
        made.start(number, others)
    else:
        begun = len(router.log)
        os.environ["WEAVE_REPLACE"] = "1"
        try:
            made.start(number, others, *flags, wait=False)
        finally:
            del os.environ["WEAVE_REPLACE"]
        wait_until("it waits for the other's end", lambda: "Waiting for the" in router.log[begun:], 60)
        router.stop()
    wait_until("it answers", made.routers[number].answers, 60)
    made.await_links(mesh_links(len(_HOSTS)))


class Row:
    """A kind of change: made on one host after the other."""

    def __init__(self, name: str, act: Callable[[Cluster, int], None], *, real: bool = False) -> None:
        self.name = name
        self.act = act
        self.needs_real = real
        self.times: list[tuple[int, float, float]] = []

    def do(self, made: Cluster) -> None:
        for number in _HOSTS:
            begun = time.monotonic()
            self.act(made, number)
            print(f"host {number}: {self.name}, after {time.monotonic() - begun:.1f} s", file=sys.stderr)
            time.sleep(_AFTER)
            self.times.append((number, begun - 0.2, time.monotonic()))


def to(*, real: bool, fastdp: bool) -> Callable[[Cluster, int], None]:
    """A change to this kind of router and data path."""
    return lambda made, number: change(made, number, real=real, fastdp=fastdp)


def rows() -> list[Row]:
    """In this order each finds what it needs."""

    return [
        Row("Weave Net 2.8 restarted", to(real=True, fastdp=False), real=True),
        Row("Weave Net 2.8 taken over", to(real=False, fastdp=False), real=True),
        Row("restarted over sleeve, as an upgrade does", to(real=False, fastdp=False)),
        Row("from sleeve to the kernel's data path", to(real=False, fastdp=True)),
        Row("restarted over the kernel's data path", to(real=False, fastdp=True)),
        Row("back to sleeve", to(real=False, fastdp=False)),
        Row("given back to Weave Net 2.8", to(real=True, fastdp=False), real=True),
    ]


def rows_on_open_vswitch() -> list[Row]:
    """The same for 2.8's fast path: a bridge is made for it or not, so these need hosts of their own."""
    return [
        Row("Weave Net 2.8 on Open vSwitch restarted", to(real=True, fastdp=True)),
        Row("Weave Net 2.8 on Open vSwitch taken over", to(real=False, fastdp=True)),
    ]


def has_open_vswitch() -> bool:
    """Whether this kernel has it; 2.8 has its fast path there alone."""
    with contextlib.suppress(FileNotFoundError):
        subprocess.run(["modprobe", "openvswitch"], capture_output=True, check=False)
    return Path("/sys/module/openvswitch").exists()


def passwords(directory: Path) -> list[tuple[Row, tuple[str, ...]]]:
    """The rounds by which a password is changed, and the flags with which a mesh begins."""

    def file(name: str, *lines: str) -> str:
        (directory / name).write_text("".join(f"{line}\n" for line in lines))
        return f"--password-file={directory / name}"

    rounds = {
        "new password accepted": file("both", "old", "new"),
        "new password used": file("turned", "new", "old"),
        "old password dropped": file("new", "new"),
    }

    def act(flag: str) -> Callable[[Cluster, int], None]:
        return lambda made, number: change(made, number, flag, real=False, fastdp=False)

    changes = [Row(name, act(flag)) for name, flag in rounds.items()]
    changes.append(Row("'weave password rotate'", rotate))
    return [(row, (file("old", "old"),)) for row in changes]


def rotate(made: Cluster, number: int) -> None:
    """Change the password from one host, while all run."""
    made.routers[number].weave("password", "rotate", "--finish")


def shown(name: str, silences: Sequence[float]) -> str:
    """A line of the table."""
    return f"{name:<44}{statistics.median(silences):8.2f} s{max(silences):8.2f} s{len(silences):6}"


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="", help="rows whose name has this word")
    parser.add_argument("--pairs", action="store_true", help="every pair by itself as well")
    options = parser.parse_args()
    require_root()
    real = os.environ.get("WEAVE_NET_ROUTER", "")
    if not real:
        print("WEAVE_NET_ROUTER names no Weave Net 2.8 router: without its rows", file=sys.stderr)
    print(f"{'silence between two containers':<44}{'median':>10}{'worst':>10}{'pairs':>6}")
    chosen = [row for row in rows() if (real or not row.needs_real) and options.only in row.name]
    if chosen:
        with cluster(_HOSTS if real else (), real, ipam=RANGE) as made:
            measure(made, chosen, every=options.pairs)
    chosen = [row for row in rows_on_open_vswitch() if options.only in row.name]
    if real and chosen and has_open_vswitch():
        with cluster(_HOSTS, real, ipam=RANGE, fastdp=True) as made:
            measure(made, chosen, every=options.pairs)
    with tempfile.TemporaryDirectory(prefix="weave-bench-") as directory:
        changes = [(row, flags) for row, flags in passwords(Path(directory)) if options.only in row.name]
        if changes:
            with cluster(ipam=RANGE) as made:
                measure(made, [row for row, _ in changes], *changes[0][1], every=options.pairs)


def measure(made: Cluster, chosen: Sequence[Row], *flags: str, every: bool) -> None:
    """Make these changes while containers talk, and print what they noticed."""
    made.start_all(len(_HOSTS), *flags)
    made.await_links(mesh_links(len(_HOSTS)))
    talkers = [made.attach(number) for number in _HOSTS]
    quiet = made.attach(1, container=_ANSWERS)
    places = dict(zip((one.address for one in (*talkers, quiet)), (*_HOSTS, 1), strict=True))
    silences = Silences(_ends(talkers), _ends([quiet]))
    for row in chosen:
        # New connections: those that an earlier row interrupted have a small congestion window, and recover later.
        with silences:
            time.sleep(_BEFORE_S)
            row.do(made)
    report(chosen, silences, places, every=every)


def _ends(containers: Sequence[Attached]) -> dict[str, str]:
    return {one.namespace: one.address for one in containers}


def report(chosen: Sequence[Row], silences: Silences, places: dict[str, int], *, every: bool) -> None:
    """The table. Pairs on one host are a row of their own: nothing should be noticed there."""
    near: list[float] = []
    for row in chosen:
        by_kind: dict[str, list[float]] = {"UDP": [], "TCP": []}
        for number, begun, ended in row.times:
            for (one, other, kind), seconds in silences.longest(begun, ended).items():
                if places[one] == places[other]:
                    near.append(seconds)
                elif number in (places[one], places[other]):
                    by_kind[kind].append(seconds)
                    if every:
                        print(f"    host {number} changed: {one} and {other}, {kind}: {seconds:.2f} s")
        for kind, found in by_kind.items():
            print(shown(f"{row.name}, {kind}", found))
    print(shown("on one host, whatever changed", near))


if __name__ == "__main__":
    main()
