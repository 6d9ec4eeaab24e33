"""Views of simulated routers, as their benchmark runs them."""

from bench.view import run


def test_simulated_monitors_converge_and_send_little_when_idle():
    _, bytes_per_s, all_known = run(5, None, viewed=True)
    assert all_known and 0 < bytes_per_s < 2000
