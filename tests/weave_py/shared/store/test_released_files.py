"""The files that each release has stored open whole.

Each archive of tests/vectors/stored has what one program left in its directory, unchanged. The expected values are
those that it was given, or that it reported while it ran. A router had one peer, and its name tells how it ran:

    open      without a password
    rotated   with `_PASSWORD`, which it replaced by a rotation
    killed    with `_PASSWORD`, until SIGKILL
    docker    alone, without a password, with Docker's containers

weave-npc admitted one pod. From 0.2.0 on, that resolved a name with an alias, and made an allowed and a denied
connection. The Secrets are those of two joined clusters.
"""

import contextlib
import fnmatch
import tarfile
from collections.abc import Iterator
from ipaddress import IPv4Address, ip_address
from pathlib import Path

import pytest

from lab.net import run, run_ip
from mesh.base.names import format_peer_name
from tests.namespaces import namespace, within
from tests.vectors import ROOT, vectors
from weave_py.hosts.docker.component import StoredNetworks
from weave_py.kubernetes.clusters.members import read_roster
from weave_py.policy.admitted import AdmittedPods
from weave_py.policy.flows.storage import load_history
from weave_py.policy.model.cluster import Model
from weave_py.policy.names.addresses import LearnedAddresses
from weave_py.router.daemon.earlier_start import check_upgrade, find_previous_start
from weave_py.shared.config.settings import SettingsError
from weave_py.shared.ipam.wire import decode_ring
from weave_py.shared.store.endpoint import Kind
from weave_py.shared.store.events import MAX_EVENTS, EventTable
from weave_py.shared.store.file import query_read_only
from weave_py.shared.store.migrations import MIGRATIONS
from weave_py.shared.store.passwords import PasswordFile
from weave_py.shared.store.schema import read_schema_version
from weave_py.shared.store.store import Store

_PASSWORD = b"first password"
each_router, each_npc = vectors("stored", "routers.json"), vectors("stored", "npc.json")


@pytest.fixture
def files(vector, tmp_path: Path) -> Path:
    with tarfile.open(ROOT / "stored" / f"{vector['name']}.tar.xz") as archive:
        for member in archive:
            (path := tmp_path / member.name).write_bytes(archive.extractfile(member).read())
            path.chmod(member.mode)
    return tmp_path


@pytest.fixture
def store(files: Path) -> Iterator[Store]:
    with contextlib.closing(Store(f"{files}/weave")) as opened:
        assert opened.lost is None
        yield opened


@each_router
def test_state_has_its_peers_addresses_names_and_events(vector, store: Store) -> None:
    assert (format_peer_name(store.peer_name()), store.direct_peers()) == (vector["peer"], vector["peers"])
    entries = decode_ring(store.ring()).entries
    assert {str(IPv4Address(entry.token)): format_peer_name(entry.peer) for entry in entries} == vector["ring"]
    assert {holder: sorted(lease.cidrs) for holder, lease in store.owned().items()} == vector["leases"]
    assert sorted(map(list, store.names())) == vector["names"]
    records = store.host_records()
    assert [[str(address), masquerade] for address, masquerade in records.exposed.items()] == vector["exposed"]
    # An address on Docker's bridge is not stored.
    assert (records.dns and str(records.dns.ip)) == vector["dns"]
    assert len(EventTable(store.file).read(0, MAX_EVENTS)) == vector["events"]
    assert store.was_running() == vector["name"].endswith("killed")


@each_router
async def test_state_has_its_containers(vector, store: Store) -> None:
    """Releases up to 0.2.0 know a container only by its lease."""
    records = store.endpoints.load("another boot")
    assert store.endpoints.map_adopted() == vector["adopted"]
    assert sorted(one.holder for one in records if one.kind is Kind.CNI) == vector["pods"]
    assert all(one.network == "weave" and one.granted for one in records if one.kind is Kind.CNI)
    assert sorted(one.holder for one in records if one.kind is Kind.UNATTACHED) == vector["unattached"]
    assert sorted(cidr for one in records if one.served for cidr in one.served.cidrs) == vector["served"]
    for network in vector["multicast networks"]:
        assert (await StoredNetworks(store, None).load_options(network))[:2] == (True, True)


@each_router
def test_state_is_migrated_once_and_keeps_its_schema(vector, files: Path) -> None:
    """0.4.0 refuses a higher schema."""
    dumps = []
    for _ in range(2):
        with contextlib.closing(Store(f"{files}/weave")) as store, store.file.transaction() as connection:
            assert (store.lost, store.warnings, read_schema_version(connection)) == (None, [], 2)
            names = [name for (name,) in connection.execute("SELECT name FROM facts")]
            assert not any(fnmatch.filter(names, pattern) for step in MIGRATIONS for pattern in step.facts)
            dumps.append(list(connection.iterdump()))
    assert dumps[0] == dumps[1]


@pytest.mark.parametrize("vector", [{"name": "0.4.0-open"}, {"name": "0.4.0-docker"}], ids=["open", "docker"])
def test_lists_of_a_clean_stop_change_no_record(files: Path) -> None:
    before = query_read_only(f"{files}/weavedata.sqlite", "SELECT * FROM endpoints")
    with contextlib.closing(Store(f"{files}/weave")) as store:
        assert before and store.file.rows("SELECT * FROM endpoints") == before


@pytest.mark.root
@each_router
def test_start_is_refused_only_while_the_kernel_has_the_objects_of_an_old_release(vector, files: Path) -> None:
    def is_refused() -> bool:
        try:
            within(host, lambda: check_upgrade(f"{files}/weave", "weave"))
        except SettingsError as error:
            return "upgrade to 0.4.0 first, or reboot" in str(error)
        return False

    with namespace() as host:
        run("ip", "netns", "exec", host, "nft", "add table inet weave")
        assert not is_refused(), "a reboot may restore a saved ruleset"
        run_ip(host, "link add weave type bridge")
        assert is_refused() == (not vector["name"].startswith("0.4.0"))


@each_router
def test_state_shows_whether_its_mesh_was_encrypted(vector, files: Path) -> None:
    start = find_previous_start(f"{files}/weave")
    # The first build stored nothing that depends on its password.
    assert bool(start and start.needs_password) == (vector["encrypted"] and vector["commit"] != "b939ac1")
    password = vector["password"].encode() if vector["password"] else _PASSWORD
    assert PasswordFile(f"{files}/weavedata.sqlite", [_PASSWORD]).current() == (password,)


@each_npc
def test_sandbox_is_restored_without_its_pod(vector, files: Path) -> None:
    model = Model()
    ((key, owner),) = AdmittedPods(files / "npc.admitted.json").apply_to(model, "n1").items()
    assert (owner.uid, [str(ip_address(one)) for one in owner.addresses]) == (vector["uid"], vector["addresses"])
    assert (model.pods[key].namespace, model.pods[key].labels) == ("shop", vector["labels"] or {"(unidentified)": ""})


@each_npc
def test_history_has_its_flows(vector, files: Path) -> None:
    loaded = load_history(files / "npc.flows.jsonl.gz")
    flows = [
        [str(one.key.source), str(one.key.destination), one.key.port, one.key.denied, one.count, *one.dns_names]
        for one in (loaded[0].select(0) if loaded else ())
    ]
    assert sorted(flows) == vector["flows"]


@pytest.mark.parametrize("vector", [{"name": "0.3.0-npc"}, {"name": "0.4.0-npc"}], ids=["0.3.0", "0.4.0"])
def test_learned_names_keep_their_aliases_and_addresses(files: Path) -> None:
    learned, address = LearnedAddresses(min_ttl=0), ip_address("198.18.0.7").packed
    learned.restore((files / "npc.aliases.json").read_text(), epoch=0, now=0)
    assert [one.name for one in learned.aliases.list_origins(b"\2n7\5cloud\4test\0", 0)] == [b"\4kept\7example\3com\0"]
    assert learned.find_names({address}) == {address: {"kept.example.com"}}


@vectors("stored", "secrets.json")
def test_secret_keeps_its_key_members_and_aliases(vector) -> None:
    roster = read_roster(vector["secret"], lambda: 0)
    assert (roster.key.public.hex(), roster.settings.mesh_id.hex()) == (vector["key"], vector["mesh"])
    assert roster.is_member and roster.own.name == vector["cluster"]
    assert {one.name: list(map(str, one.plan.aliases)) for one in roster.members} == vector["aliases"]
