"""When the timer of a link is set, and which time the link sees."""

from unittest.mock import Mock

from mesh.base.timers import LinkTimer


def test_link_timer_that_fires_early_reaches_the_deadline_and_is_set_once_for_the_next() -> None:
    loop, link = Mock(**{"time.return_value": 4.999}), Mock(**{"next_timer.return_value": 5.0})
    link.tick.side_effect = lambda now: link.configure_mock(**{"next_timer.return_value": now + 2})
    timer = LinkTimer(loop, link)
    timer.arm()
    timer.arm()
    _, fire = loop.call_at.call_args.args
    fire()
    assert [call.args[0] for call in loop.call_at.call_args_list] == [5.0, 7.0]
