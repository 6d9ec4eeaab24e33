"""The bounds of a node's history, and its file."""

import gzip
import json
from pathlib import Path

import pytest

from tests.vectors import ROOT
from tests.weave_py.policy.flows.samples import NOW, make_record
from weave_py.policy.flows import storage, wire
from weave_py.policy.flows.history import MAX_OUTSIDE_PEERS, MAX_PORTS, Coverage, FlowHistory
from weave_py.policy.flows.records import WORLD
from weave_py.policy.flows.timing import TIMING


@pytest.mark.release
def test_scan_of_all_ports_shares_one_record_and_loses_nothing() -> None:
    history = FlowHistory(Coverage(NOW))
    history.add(make_record("shop/scanner", "shop/db", 5432))
    for port in range(1, 65536):
        history.add(make_record("shop/scanner", "shop/db", port))
    first, *_, rest = history.records.values()
    assert len(history.records) == MAX_PORTS + 1
    assert (first.describe_port(), first.count) == ("5432/TCP", 2)
    assert (rest.describe_port(), rest.count) == (f"{MAX_PORTS}-65535/TCP", 65535 - MAX_PORTS)
    assert history.coverage == Coverage(NOW)


def test_outside_peers_beyond_the_limit_become_world_for_each_direction_and_verdict() -> None:
    history = FlowHistory(Coverage(NOW))
    for number in range(MAX_OUTSIDE_PEERS + 10):
        history.add(make_record(f"198.18.{number >> 8}.{number & 255}", "shop/web"))
    history.add(make_record("198.18.0.0", "shop/web", 443))
    history.add(make_record("shop/web", "203.0.113.1"))
    history.add(make_record("203.0.113.1", "shop/web", denied=True))
    (merged,) = (record for record in history.records.values() if WORLD in record.key[:2])
    assert (merged.key.source, merged.count) == (WORLD, 10)
    assert len(history.records) == MAX_OUTSIDE_PEERS + 4


@pytest.mark.parametrize("denied", [False, True])
def test_full_history_evicts_only_the_newest_records_of_the_largest_source(denied: bool) -> None:
    history = FlowHistory(Coverage(NOW), capacity=200)
    real = [make_record(f"shop/client{number}", "shop/db") for number in range(100)]
    real += [make_record("shop/scanner", "shop/db")]
    for record in real:
        history.add(record)
    for number in range(1000):
        history.add(make_record("shop/scanner", f"blog/target{number}", denied=denied))
        assert len(history.records) <= 200
    history.add(late := make_record("shop/late", "shop/db"))
    assert {record.key for record in (*real, late)} <= history.records.keys()
    assert (history.coverage.allowed_lost, history.coverage.denied_lost) == ((0, NOW) if denied else (NOW, 0))


def test_records_expire_a_week_after_their_last_packet_and_free_their_ports() -> None:
    history = FlowHistory(Coverage(NOW))
    for port in range(1, MAX_PORTS + 1):
        history.add(make_record("shop/web", "shop/db", port))
    history.add(make_record("shop/web", "shop/db", 1, at=NOW + 60))
    history.expire(NOW + TIMING.retention + 1)
    history.add(make_record("shop/web", "shop/db", 5432, at=NOW + TIMING.retention))
    assert [key.port for key in history.records] == [1, 5432]
    assert history.coverage.since == NOW + 1


def save_sample(path: Path) -> FlowHistory:
    history = FlowHistory(Coverage(NOW, 0, NOW + 5))
    for number in range(3000):
        history.add(make_record(f"shop/w{number % 30}", "shop/db", 1 + number, rule="no policy", port_name="sql"))
    storage.save_history(path, history.coverage, history.records.values(), {"allowed4": {b"\1\2": 7}})
    return history


@pytest.mark.release
def test_saved_history_is_private_and_loads_whole(tmp_path: Path) -> None:
    assert storage.load_history(tmp_path / "flows") is None
    saved = save_sample(tmp_path / "flows")
    history, baselines = storage.load_history(tmp_path / "flows")
    assert (history.records, history.coverage, baselines) == (saved.records, saved.coverage, {"allowed4": {b"\1\2": 7}})
    assert (tmp_path / "flows").stat().st_mode & 0o777 == 0o600


def test_file_of_version_1_loads_and_is_written_alike(tmp_path: Path) -> None:
    text = (ROOT / "npc/flows-history-1.jsonl").read_bytes()
    (tmp_path / "flows").write_bytes(gzip.compress(text))
    history, baselines = storage.load_history(tmp_path / "flows")
    described = [(str(key.source), record.describe_destination(), record.describe_port(), key.denied, record.count)
                 for key, record in history.records.items()]  # fmt: skip
    assert described == [
        ("shop/web", "shop/db", "5432/TCP", False, 12),
        ("shop/web", "api.example.com (2001:db8::9)", "443/TCP", False, 3),
        ("node:n2 (10.32.0.2)", "shop/db", "1024-65535/UDP", True, 900),
    ]
    storage.save_history(tmp_path / "flows", history.coverage, history.records.values(), baselines)
    until = history.coverage.older_release_until
    assert until > 0, "0.2.0 has missed some flows"
    added = f',"older_release_until":{until}}}'.encode()
    assert gzip.decompress((tmp_path / "flows").read_bytes()) == text.replace(b"}", added, 1)
    assert storage.load_history(tmp_path / "flows")[0].coverage == history.coverage


@pytest.mark.parametrize("damage", ["empty", "truncated", "flipped", "plain", "later version", "bad record"])
def test_unreadable_file_is_set_aside_unchanged(tmp_path: Path, damage: str) -> None:
    path = tmp_path / "flows"
    save_sample(path)
    content = path.read_bytes()
    text = gzip.decompress(content)
    damaged = {
        "empty": b"",
        "truncated": content[:-4],
        "flipped": content[:500] + bytes([content[500] ^ 1]) + content[501:],
        "plain": text,
        "later version": gzip.compress(text.replace(b'"version":1', b'"version":2')),
        "bad record": gzip.compress(text + b'{"endpoints":[],"flows":[[]]}\n'),
    }[damage]
    path.write_bytes(damaged)
    with pytest.raises(storage.UnreadableHistoryError, match=r"renamed to flows\.unreadable"):
        storage.load_history(path)
    assert [(file.name, file.read_bytes()) for file in tmp_path.iterdir()] == [("flows.unreadable", damaged)]


def test_page_with_the_longest_texts_fits_into_a_message() -> None:
    text = "x" * wire.MAX_TEXT
    labels = tuple((f"{number:02}{text[2:]}", text) for number in range(wire.MAX_LABELS))
    plain = [make_record("shop/web", "shop/db", port, count=2**40, audit_rule=text) for port in range(1, 3000)]
    large = [make_record(plain[0].key.source._replace(name=str(n), labels=labels), "shop/db") for n in range(100)]
    pages = list(wire.split_pages(plain + large))
    assert [record for page in pages for record in page] == plain + large
    assert max(len(json.dumps(wire.encode_table(page))) for page in pages) < 1_000_000


@pytest.mark.parametrize("details", [{}, {"dns_names": ("api.example.com",)}, {"port_name": "http"}])
def test_audit_verdict_lasts_until_a_connection_changes_the_details(details: dict[str, object]) -> None:
    record = make_record("shop/web", "203.0.113.1", audit_version=7)
    record.absorb(make_record("shop/web", "203.0.113.1", at=NOW + 1, **details))
    assert (record.audit_version == 7) == (not details)
