"""The loss that a link reports, from series of probes."""

import pytest

from mesh.failover.quality import ProbeHistory


def report_loss(pattern: str) -> float | None:
    """Send a sample each second. A dot is answered, and an x is lost."""
    history, prober = ProbeHistory(), object()
    for second, fate in enumerate(pattern):
        serial = history.add(prober, second, is_sample=True)
        if fate == ".":
            history.record_reply(serial, second + 0.01)
    return history.estimate_current_loss(len(pattern) + 2)


def test_scattered_losses_are_reported() -> None:
    assert report_loss("....x.....xx........" * 4) == pytest.approx(0.15)


@pytest.mark.parametrize("after", [0, 5])
def test_outage_is_not_loss(after: int) -> None:
    assert report_loss("." * 30 + "x" * 8 + "." * after) == 0.0


def test_two_short_outages_are_not_loss() -> None:
    assert report_loss("......xx......xx......") == 0.0


def test_outage_does_not_hide_loss() -> None:
    assert report_loss("x...." * 4 + "x" * 8 + "....x" * 4) == pytest.approx(0.2)


def test_repaired_link_is_not_reported_for_long() -> None:
    lossy = "..x" * 15
    assert report_loss(lossy + "." * 10) > 0.2
    assert report_loss(lossy + "." * 25) == 0.0
    assert report_loss(lossy + "." * 25 + "x.") == 0.0
