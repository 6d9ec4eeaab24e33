"""Derives events from the difference between two states of a node. Pure functions."""

import json
from collections.abc import Iterator, Mapping

from mesh.base.names import PeerName, format_peer_name
from weave_py.monitor.entries import under
from weave_py.monitor.mesh import host_of, shaped, without_addresses
from weave_py.monitor.wire import Parts, Value
from weave_py.store.events import Row

_LINK = ("", "", "", 0, "", "")
_PATHS = {"fastdp": "in the kernel", "sleeve": "in user space"}


def changes(before: Parts, after: Parts, now: float, ended: Mapping[str, str] | None = None) -> Iterator[Row]:
    """The events of a node and its links. `peer` is the other node of an event, if there is one.

    `ended`: why links ended between the two states, by peer. They may be up again.
    """
    yield from _links(before, after, now, ended or {})
    found, lost = dict(under("finding:", after)), dict(under("finding:", before))
    for key in found.keys() - lost.keys():
        severity, check, what, remedy = shaped(found[key], "", "", "", "")
        yield Row(now, "finding", "", f"{check}: {what}; remedy: {remedy}", "", str(severity))
    for key in lost.keys() - found.keys():
        severity, check, what = shaped(lost[key], "", "", "")
        yield Row(now, "finding", "", f"no longer {check}: {what}", str(severity), "")
    yield from _addresses(before.get("space"), after.get("space"), now)
    old, new = shaped(before.get("policy"), "", "", 0), shaped(after.get("policy"), "", "", 0)
    if "policy" in before and old[:2] != new[:2]:
        yield Row(now, "policy", "", f"network policy is {new[0]}: {new[1]}".rstrip(": "), str(old[0]), str(new[0]))
    if "policy" in before and new[2] != old[2]:
        yield Row(now, "policy", "", f"foreign changes of the rules were undone: {new[2]} so far")


def _links(before: Parts, after: Parts, now: float, ended: Mapping[str, str]) -> Iterator[Row]:
    old, new = dict(under("link:", before)), dict(under("link:", after))
    reasons = {host_of(address): str(shaped(value, "", "")[1]) for address, value in under("call:", after)}
    for peer in sorted(old.keys() | new.keys()):
        was, now_is = old.get(peer), new.get(peer)
        if was is not None and (now_is is None or peer in ended):
            why = ended.get(peer) or reasons.get(host_of(str(shaped(was, *_LINK)[-1])), "")
            yield Row(now, "link", peer, "link down" + (f": {without_addresses(why)}" if why else ""), _packed(was), "")
            was = None
        if was == now_is:
            continue
        state, path, reason, mtu, *_ = shaped(now_is, *_LINK)
        old_state, old_path, old_reason, old_mtu, *_ = shaped(was, *_LINK)
        steps = _packed(was), _packed(now_is)
        if was is None or state != old_state:
            how = _PATHS.get(str(path), "no data path yet") if state == "established" else "no data path yet"
            yield Row(now, "link", peer, f"link up, {how}" + (f": {reason}" if reason else ""), *steps)
        elif path != old_path:
            text = f"path changed: {_PATHS.get(str(path), path)}"
            yield Row(now, "path", peer, text + (f": {reason}" if reason else ""), *steps)
        elif mtu != old_mtu:
            yield Row(now, "mtu", peer, f"MTU {old_mtu} became {mtu}", *steps)
        elif reason != old_reason:
            yield Row(now, "path", peer, f"still {_PATHS.get(str(path), path)}: {reason or 'no reason left'}", *steps)


def _packed(link: Value | None) -> str:
    """A link's state, path, reason, MTU and encryption, for showing past states of the mesh."""
    return "" if link is None else json.dumps(link[:5])


def _addresses(before: Value | None, after: Value | None, now: float) -> Iterator[Row]:
    if before is None or after is None:
        return
    (universe, owned, _, trouble), (former, had, _, past) = (shaped(one, "", 0, 0, "") for one in (after, before))
    if owned != had or universe != former:
        yield Row(now, "ring", "", f"owns {owned} addresses of {universe}, before {had}", str(had), str(owned))
    if trouble != past:
        yield Row(now, "addresses", "", str(trouble) or f"solved: {past}")


def membership(before: Mapping[PeerName, str], after: Mapping[PeerName, str], now: float) -> Iterator[Row]:
    """Peers that joined or left the mesh, by name and nickname."""
    for name in sorted(after.keys() - before.keys()):
        yield Row(now, "peer", format_peer_name(name), f"{after[name]} joined the mesh", "", after[name])
    for name in sorted(before.keys() - after.keys()):
        yield Row(now, "peer", format_peer_name(name), f"{before[name]} left the mesh", before[name], "")
