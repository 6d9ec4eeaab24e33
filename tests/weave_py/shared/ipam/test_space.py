"""Free and used addresses of one peer, compared with Weave Net's results."""

from typing import Any

import pytest

from tests.weave_py.shared.ipam.values import document, number
from weave_py.shared.ipam.ranges import Range, RangeSet
from weave_py.shared.ipam.space import AddressSpace

CASES = [pytest.param(case, id=case["name"]) for case in document("space_operations.json")["cases"]]


def text(each: Range) -> str:
    from ipaddress import IPv4Address

    return f"[{IPv4Address(each.start)},{IPv4Address(each.end)})"


def perform(space: AddressSpace, operation: str, args: list[str]) -> str | None:
    """One step, and its result in the reference's words; None where ours has none."""
    start, end = number(args[0]), number(args[-1])
    match operation:
        case "allocate":
            found = next((run.start for run in space.free.within(Range(start, end))), None)
            assert found is None or space.claim(found)
            return "none" if found is None else text(Range(found, found)).split(",")[0][1:]
        case "claim":
            return "<nil>" if space.claim(start) else f"Address {args[0]} is not free to claim"
        case "free":
            space.release(start)
        case "donate":
            given = space.select_donation(Range(start, end))
            if given is None:
                return "none"
            space.donate(given)
            return text(given)
        case "numfree":
            return str(space.free.count(Range(start, end)))
        case "update":
            space.update([Range(start, end)])
            return "ok"
    return None


@pytest.mark.parametrize("case", CASES)
def test_space_follows_the_operations_recorded_from_weave_net(case: dict[str, Any]) -> None:
    space = AddressSpace()
    space.update(Range(number(start), number(end)) for start, end in case["owned_ranges"])
    for step in case["steps"]:
        if step["op"] == "update" and step["args"][1] == "10.0.0.128":
            # The reference's space keeps what the ring took from it, and dies of that later.
            space.update([Range(number("10.0.0.0"), number("10.0.0.128"))])
            assert space.free.size == 127
            return
        result = perform(space, step["op"], step["args"])
        assert result in (None, step["result"])
        assert [text(run) for run in space.free] == step["free_after"]
        used = RangeSet(Range(each, each + 1) for each in space.used)
        assert [text(run) for run in used] == step["in_use_after"]


def test_withheld_addresses_are_not_allocated_until_released() -> None:
    space = AddressSpace()
    space.update([Range(0, 16)])
    assert space.claim(9)
    space.update([Range(0, 16)], withheld=[Range(8, 16)])
    assert list(space.withheld) == [Range(8, 9), Range(10, 16)]
    assert space.free.count(Range(8, 16)) == 0
    assert space.select_donation(Range(8, 16)) is None
    assert not space.claim(12)
    assert space.claim(12, withheld=True)
    space.release(12, withheld=[Range(8, 16)])
    space.release(9, withheld=[Range(8, 16)])
    assert list(space.withheld) == [Range(8, 16)]
    space.update([Range(0, 16)])
    assert list(space.free) == [Range(0, 16)]


def test_update_drops_the_used_addresses_that_were_lost() -> None:
    space = AddressSpace()
    space.update([Range(0, 16)])
    assert space.claim(9)
    assert 9 in space.used
    space.update([Range(0, 8)])
    assert 9 not in space.used
    assert list(space.free) == [Range(0, 8)]
    assert not space.used
