"""The location of the Prometheus programs that `script/bootstrap --dev` installs on Debian."""

from pathlib import Path

import pytest

PROGRAMS = Path(__file__).parents[1] / ".venv/share/prometheus/usr/bin"
needed = pytest.mark.skipif(
    not (PROGRAMS / "promtool").exists(), reason="needs prometheus: script/bootstrap --dev fetches it on Debian"
)
