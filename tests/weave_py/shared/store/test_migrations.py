"""Old data that the released files in tests/vectors/stored lack."""

import contextlib
import json
import shutil
from ipaddress import ip_address

import pytest

from tests.disks import fill, small_disk
from weave_py.shared.store.endpoint import FLOATING_PORT, HOST_PORT, Kind
from weave_py.shared.store.migrations import predates_release_fact
from weave_py.shared.store.rows import upsert_row
from weave_py.shared.store.schema import OwnedCidrs
from weave_py.shared.store.store import Store

POD, OTHER = "a" * 64, "b" * 64


def write_state(prefix: str, facts: dict[str, object], leases: dict[str, str] | None = None) -> None:
    with contextlib.closing(Store(prefix)) as store:
        store.commit_addresses(None, {holder: OwnedCidrs(False, (cidr,)) for holder, cidr in (leases or {}).items()})
        with store.file.transaction() as connection:
            for name, value in facts.items():
                upsert_row(connection, "facts", name, value if isinstance(value, str | int) else json.dumps(value))


@pytest.mark.parametrize(("holders", "pods"), [({}, [POD]), ({"cni holders": []}, [])], ids=["node", "host"])
def test_leases_of_a_node_become_pods_unless_their_network_is_unknown(tmp_path, holders, pods):
    leases = {POD: "10.32.0.1/12", OTHER: "10.32.0.2/12", "reserved": "10.32.0.3/12"}
    write_state(f"{tmp_path}/", {"cni networks": ["weave", {OTHER: None}], **holders}, leases)
    with contextlib.closing(Store(f"{tmp_path}/")) as store:
        records = [(one.kind, one.holder, one.network, one.granted) for one in store.endpoints.load("boot")]
    assert records == [(Kind.CNI, pod, "weave", {ip_address("10.32.0.1")}) for pod in pods]


def test_adopted_addresses_of_the_bridge_keep_their_holders(tmp_path):
    adopted = {"10.32.0.8": "10.32.0.8", "10.32.0.9": "weave:expose"}
    write_state(f"{tmp_path}/", {"adopted addresses": adopted}, {"weave:expose": "10.32.0.9/12"})
    with contextlib.closing(Store(f"{tmp_path}/")) as store:
        assert [record.port for record in store.endpoints.load("boot")] == [FLOATING_PORT, HOST_PORT]
        assert store.endpoints.map_adopted() == adopted


def test_docker_network_keeps_its_hairpin_mode_off(tmp_path):
    write_state(f"{tmp_path}/", {"docker network n": 0, "no hairpin in docker network n": 1})
    with contextlib.closing(Store(f"{tmp_path}/")) as store:
        assert json.loads(store.flag("docker options n")) == {"multicast": False, "hairpin": False}


@pytest.mark.parametrize("text", ["{", "[]", '{"c": 1}'])
def test_damaged_list_is_reported_and_the_others_are_converted(tmp_path, text):
    write_state(f"{tmp_path}/", {"flag:docker attachments": text, "flag:docker names": {POD: ["web."]}})
    with contextlib.closing(Store(f"{tmp_path}/")) as store:
        (warning,) = store.warnings
        assert "'docker attachments' is damaged" in warning
        assert [record.runtime_names for record in store.endpoints.load("boot")] == [("web.",)]


@pytest.mark.root
def test_full_disk_postpones_the_steps(tmp_path):
    write_state(f"{tmp_path}/", {"flag:docker names": {POD: ["web."]}})
    with small_disk(tmp_path / "disk") as disk:
        shutil.copy(tmp_path / "data.sqlite", disk)
        fill(disk / "ballast")
        with contextlib.closing(Store(f"{disk}/")) as store:
            assert "the next start converts the lists of containers" in store.warnings[0]
        (disk / "ballast").unlink()
        with contextlib.closing(Store(f"{disk}/")) as store:
            assert [record.runtime_names for record in store.endpoints.load("boot")] == [("web.",)]


def test_new_state_does_not_pass_for_an_old_one_after_a_failed_start(tmp_path):
    write_state(f"{tmp_path}/", {"peer name": 7})
    assert not predates_release_fact(f"{tmp_path}/")
