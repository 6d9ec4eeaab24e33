"""Coverage-guided fuzzing of the parsers in tests/fuzz/targets, for unexpected errors and slow inputs.

    python -m tests.fuzz.fuzz_bytes -max_total_time=300                  all targets
    python -m tests.fuzz.fuzz_bytes dns api.request -max_total_time=300  an area and a single target
    python -m tests.fuzz.fuzz_bytes dns api.request ./crash-1f0c         repeat a finding of that run

Flags go to libFuzzer, and so do words with a slash (inputs, or a directory that keeps the corpus). The first byte of
an input selects the target. Steps are counted in Python only; `-timeout=SECONDS` also finds slow calls of C code.
"""

import importlib
import logging
import pkgutil
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

import atheris

if TYPE_CHECKING:
    from tests.fuzz.target import Target

_ROOT = Path(__file__).parents[2]
_AREAS = [module.name for module in pkgutil.iter_modules([str(_ROOT / "tests" / "fuzz" / "targets")])]
_PACKAGES = [module.name for module in pkgutil.iter_modules([str(_ROOT)]) if module.ispkg and module.name != "tests"]


def load_targets(selection: list[str]) -> dict[str, Target]:
    """Import the targets that are named as AREA or AREA.TARGET, with coverage instrumentation."""
    targets: dict[str, Target] = {}
    for word in selection:
        area, _, name = word.partition(".")
        if area not in _AREAS:
            sys.exit(f"unknown area {area!r}: choose from {', '.join(_AREAS)}")
        with atheris.instrument_imports(include=_PACKAGES):
            defined = importlib.import_module(f"tests.fuzz.targets.{area}").TARGETS
        if name and name not in defined:
            sys.exit(f"unknown target {word!r}: {area} has {', '.join(defined)}")
        targets |= {
            f"{area}.{target_name}": target for target_name, target in defined.items() if name in ("", target_name)
        }
    return targets


def write_seeds(targets: dict[str, Target], folder: Path) -> None:
    """Write each target's seeds, prefixed with the byte that selects it."""
    for index, (name, target) in enumerate(targets.items()):
        for number, seed in enumerate((b"", *target.seeds)):
            (folder / f"{name}-{number}").write_bytes(bytes((index,)) + seed)


@atheris.instrument_func
def _reward_cost(share: float) -> None:
    """libFuzzer keeps an input that runs a loop more often than any before, so it works towards slow inputs."""
    for _ in range(int(share * 200)):
        pass


def main() -> None:
    """Run until there is a finding or a limit in the flags is reached."""
    flags = [word for word in sys.argv[1:] if word.startswith("-") or "/" in word]
    targets = load_targets([word for word in sys.argv[1:] if word not in flags] or _AREAS)
    names = list(targets)

    def run_input(data: bytes) -> None:
        if not data:
            return
        name = names[data[0] % len(names)]
        try:
            _reward_cost(targets[name].run(data[1:]))
        except BaseException:
            print(f"finding in target {name}, with an input of {len(data) - 1} bytes", file=sys.stderr)
            raise

    if not any(Path(word).is_file() for word in flags):
        # libFuzzer ends the process itself, so nothing could remove a temporary directory afterwards.
        corpus = Path(tempfile.mkdtemp(prefix="weave-fuzz-"))
        write_seeds(targets, corpus)
        print(f"fuzzing {', '.join(names)}; seeds are in {corpus}", file=sys.stderr)
        flags.append(str(corpus))
    logging.disable()
    atheris.Setup([sys.argv[0], "-max_len=4096", "-rss_limit_mb=2048", *flags], run_input)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
