"""Views of simulated routers, as their benchmark runs them."""

from bench.view import measure


def test_simulated_monitors_converge_and_send_little_when_idle():
    _, bytes_per_s, all_known = measure(5, None, monitored=True)
    assert all_known and 0 < bytes_per_s < 2000
