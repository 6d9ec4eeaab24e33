"""What a start takes from the state of a stopped router."""

import contextlib
import json
import logging
import shutil
from ipaddress import IPv4Address, IPv4Interface

import pytest

from linux.errors import HostError
from tests.disks import fill, small_disk
from weave_py.router.daemon import identity, startup
from weave_py.router.daemon.earlier_start import find_previous_start
from weave_py.shared.config.settings import Settings
from weave_py.shared.store import weave_net
from weave_py.shared.store.endpoint import Endpoint, Kind
from weave_py.shared.store.events import EventTable, StoredEvent
from weave_py.shared.store.last_start import Encryption, StartRecord, list_differences, read_record, verify_encryption
from weave_py.shared.store.passwords import PasswordFile
from weave_py.shared.store.store import Store

LOG = logging.getLogger(__name__)


@pytest.fixture
def store(tmp_path):
    with contextlib.closing(Store(f"{tmp_path}/")) as opened:
        yield opened


def store_run(store, ciphers, at=100):
    links = [StoredEvent(at, "link", "a", "", "", json.dumps(["up", "sleeve", "", 0, cipher])) for cipher in ciphers]
    EventTable(store.file).add([StoredEvent(at, "start", "", ""), *links], at, force=True)


@pytest.mark.parametrize(
    ("runs", "has_passwords", "expected"),
    [
        ([], False, None),
        ([], True, Encryption.ON),
        ([["aes", ""], []], False, Encryption.ON),
        ([["aes"], [""]], True, None),
    ],
)
def test_locked_state_without_a_record_shows_its_encryption(store, tmp_path, runs, has_passwords, expected):
    for ciphers in runs:
        store_run(store, ciphers)
    if has_passwords:
        PasswordFile(store.path, [b"old"]).keep([b"new"])
    start = find_previous_start(f"{tmp_path}/")
    assert (start and start.encryption) == expected


def test_record_of_an_unencrypted_start_holds_until_another_link_is_encrypted(store, tmp_path):
    store_run(store, ["aes"])
    startup.record_start(Settings([], {}), store, LOG, is_unverified=False)
    record = read_record(f"{tmp_path}/")
    store_run(store, [])
    startup.record_start(Settings([], {}), store, LOG, is_unverified=False)
    assert find_previous_start(f"{tmp_path}/") == record
    # The clock has gone back.
    store_run(store, ["aes"], at=50)
    assert find_previous_start(f"{tmp_path}/").encryption is Encryption.ON


def test_removed_mtu_is_described_as_not_set():
    records = (StartRecord(flags, Encryption.OFF) for flags in ({"--mtu": "1300"}, {}))
    assert list(list_differences(*records)) == ["--mtu was 1300 and is now not set"]


def test_stored_name_needs_no_machine_id(store, monkeypatch):
    def fail(settings):
        raise HostError("no machine ID")

    monkeypatch.setattr(identity, "_derive_name", fail)
    with pytest.raises(HostError):
        identity.choose_peer_name(Settings([], {}), store, LOG)
    store.set_peer_name(7)
    assert identity.choose_peer_name(Settings([], {}), store, LOG) == 7


@pytest.mark.root
def test_encrypted_link_is_found_on_a_full_disk(tmp_path):
    with contextlib.closing(Store(f"{tmp_path}/")) as store:
        store_run(store, ["aes"])
    with small_disk(tmp_path / "disk") as disk:
        shutil.copy(store.path, disk)
        fill(disk / "ballast")
        assert find_previous_start(f"{disk}/").encryption is Encryption.ON


def test_floating_address_that_moved_from_a_container_to_the_bridge_is_not_the_hosts(store, monkeypatch):
    monkeypatch.setattr(startup, "list_bridge_addresses", lambda bridge: [IPv4Interface("10.32.0.77/12")])
    monkeypatch.setattr(startup, "list_marked_addresses", lambda bridge: set())
    store.endpoints.stage(1, Endpoint(1, Kind.ATTACH, "container", adopted=frozenset([IPv4Address("10.32.0.77")])))
    assert startup.import_host_addresses(Settings([], {}), store, logging.getLogger()).exposed == {}


def test_encryption_of_weave_nets_state_is_unknown(tmp_path):
    assert verify_encryption(Settings([], {}), f"{tmp_path}/", None, has_password=False)
    (tmp_path / "data.db").touch()
    assert not verify_encryption(Settings([], {}), f"{tmp_path}/", None, has_password=False)


@pytest.mark.parametrize("is_imported", [False, True])
def test_predicting_the_peer_name_does_not_count_as_a_start(store, tmp_path, is_imported):
    prefix, lock = f"{tmp_path}/old", tmp_path / "olddata.lock"
    store.set_peer_name(7)
    weave_net.write(f"{prefix}data.db", store.weave_net_state())
    if is_imported:
        with contextlib.closing(Store(prefix)) as imported:
            imported.set_peer_name(8)
        lock.unlink()
    assert identity.predict_peer_name(Settings([f"--db-prefix={prefix}"], {})) == (8 if is_imported else 7)
    assert not lock.exists()


@pytest.mark.root
def test_start_that_a_full_disk_leaves_unrecorded_outdates_the_record(tmp_path):
    with small_disk(tmp_path / "disk") as disk, contextlib.closing(Store(f"{disk}/")) as store:
        startup.record_start(Settings([], {}), store, LOG, is_unverified=False)
        fill(disk / "ballast")
        startup.record_start(Settings([], {"WEAVE_PASSWORD": "s3cret"}), store, LOG, is_unverified=False)
        assert find_previous_start(f"{disk}/").encryption is Encryption.UNKNOWN
