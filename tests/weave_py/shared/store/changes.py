"""Numbered changes to a store, and the invariants that hold after any of them."""

from ipaddress import IPv4Interface

from weave_py.shared.store.schema import OwnedCidrs
from weave_py.shared.store.store import Store

HOLDERS = 3


def store_exposure(store: Store, cidr: str, masquerade: bool) -> None:
    store.set_host_records(store.host_records().expose(IPv4Interface(cidr), masquerade))


def change(count: int) -> tuple[bytes, dict[str, OwnedCidrs | None]]:
    """Change number `count`: the ring and every owner carry that number; one owner is added and one removed."""
    held: dict[str, OwnedCidrs | None] = {
        f"holder-{n}": OwnedCidrs(True, (f"10.32.{n}.1/12", f"n{count}")) for n in range(HOLDERS)
    }
    held[f"at-{count}"] = OwnedCidrs(True, (f"n{count}",))
    held[f"at-{count - 5}"] = None
    return b"%d " % count * 2000, held


def check(store: Store, answered: dict[str, int]) -> int:
    """Assert what must hold after any crash; returns the number of the last stored change."""
    ring, owned = store.ring(), store.owned()
    assert store.lost is None
    if ring is None:
        assert not owned and "ring" not in answered
        return 0
    count = int(ring.split()[0])
    assert ring == b"%d " % count * 2000, "the ring is half of one and half of another"
    expected = {ident: held for ident, held in change(count)[1].items() if held is not None}
    expected |= {f"at-{n}": OwnedCidrs(True, (f"n{n}",)) for n in range(max(1, count - 4), count)}
    assert owned == expected, "ring and holders are of different changes"
    assert answered.get("ring", 0) <= count, "an answered change is gone"
    names, exposed = store.names(), store.exposed()
    assert len(names) >= answered.get("name", 0)
    assert {name.container for name in names} == {str(number) for number in range(1, len(names) + 1)}
    assert len(exposed) <= 1
    assert not exposed or int(exposed[0].cidr.split(".")[3].split("/")[0]) >= answered.get("exposed", 0) % 250
    return count
