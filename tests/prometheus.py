"""A report's metrics, and the Prometheus programs that `script/bootstrap --dev` installs on Debian."""

from pathlib import Path

import pytest

from weave_py.shared.runtime.exposition import render_families
from weave_py.shared.runtime.metrics import list_families

PROGRAMS = Path(__file__).parents[1] / ".venv/share/prometheus/usr/bin"
needed = pytest.mark.skipif(
    not (PROGRAMS / "promtool").exists(), reason="needs prometheus: script/bootstrap --dev fetches it on Debian"
)


def render_metrics(report, contributed=()) -> bytes:
    return render_families(list_families(report, contributed))
