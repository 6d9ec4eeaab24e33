"""The range and the peers that a restart keeps, for `weave launch` and for the service."""

import contextlib
import json
import logging
import os
import shutil
from pathlib import Path

import pytest

from tests.weave_py.cli.test_hand_back import SAMPLE
from weave_py.cli.launch_flags import RouterCommand
from weave_py.programs.weaver import _apply_host_config
from weave_py.router.daemon.startup import choose_peers, record_start
from weave_py.shared.config.settings import Settings
from weave_py.shared.store.last_start import read_record
from weave_py.shared.store.store import Store

LOG = logging.getLogger(__name__)
DEFAULT, OTHER = "10.32.0.0/12", "10.40.0.0/16"
each_way = pytest.mark.parametrize("way", ["launch", "service"])


class Host:
    """Takes a state through the steps of a start that choose the range and the peers."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.prefix = directory, f"{directory}/weave"

    def open_store(self):
        return contextlib.closing(Store(self.prefix))

    def start(self, way: str, *words: str, config: str = "") -> tuple[str, list[str]]:
        (self.directory / "config").write_text(config)
        arguments = [f"--db-prefix={self.prefix}", *words]
        environment = {"WEAVE_CONFIG": f"{self.directory}/config"}
        if way == "launch":
            command = RouterCommand(arguments, environment, self.directory)
            arguments, environment = command.flags.arguments, command.environment
        elif way == "service":
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(os, "environ", environment)
                patch.setattr("weave_py.shared.log.configure_logging", lambda level: LOG)
                arguments = _apply_host_config(["--host-config", *arguments])
        settings, previous = Settings(arguments, environment), read_record(self.prefix)
        self.settings = settings
        with self.open_store() as store:
            store.set_direct_peers(choose_peers(settings, store, LOG, previous))
            record_start(settings, store, LOG, previous, is_unverified=False)
            return str(settings.ipalloc_range or ""), store.direct_peers()

    def connect(self, peer: str) -> None:
        with self.open_store() as store:
            store.set_direct_peers([*store.direct_peers(), peer])


@pytest.fixture
def host(tmp_path):
    return Host(tmp_path)


@each_way
def test_flags_without_a_range_keep_the_default(host, way):
    assert [host.start(way, config="WEAVE_FLAGS=--mtu 1300")[0] for _ in range(2)] == [DEFAULT, DEFAULT]


@each_way
@pytest.mark.parametrize("chosen", [OTHER, ""])
def test_range_stays_until_another_is_given(host, way, chosen):
    host.start("launch", f"--ipalloc-range={chosen}")
    assert host.start(way)[0] == chosen
    assert host.start(way, config=f"WEAVE_FLAGS=--ipalloc-range {DEFAULT}")[0] == DEFAULT


@each_way
@pytest.mark.parametrize("removal", ["--ipalloc-range6= --ipalloc-default-subnet=", f"--ipalloc-range {DEFAULT}"])
def test_default_subnet_and_ipv6_stay_with_the_range(host, way, removal):
    def restart(flags=""):
        host.start(way, config=f"WEAVE_FLAGS={flags}")
        return str(host.settings.ipalloc_default_subnet or ""), host.settings.ipalloc_range6, host.settings.family_order

    host.start("launch", "--ipalloc-default-subnet=10.32.1.0/24", "--ipalloc-range6=auto", "--ip-families=6,4")
    assert [restart(), restart()] == [("10.32.1.0/24", "auto", "6,4")] * 2
    assert [restart(removal), restart()] == [("", "", "")] * 2


@pytest.mark.parametrize("has_record", [True, False])
def test_service_that_an_earlier_release_ran_without_a_range_gets_none(host, has_record):
    if has_record:
        host.start("weaver")
    else:
        with host.open_store() as store:
            store.set_peer_name(1)
    assert [host.start("service", config="WEAVE_FLAGS=--mtu 1300")[0] for _ in range(2)] == ["", ""]
    assert host.start("service")[0] == DEFAULT


def test_range_is_read_from_the_state_of_weave_net(host):
    shutil.copy(SAMPLE, f"{host.prefix}data.db")
    assert not RouterCommand([f"--db-prefix={host.prefix}"], os.environ, host.directory).has_default_range


@each_way
def test_connected_peer_stays_while_the_configured_ones_change(host, way):
    host.start(way, config="PEERS=a b")
    host.connect("x")
    assert host.start(way, config="PEERS=a b")[1] == ["a", "b", "x"]
    assert host.start(way, config="PEERS=b c")[1] == ["b", "c", "x"]
    assert host.start(way)[1] == ["x"]


@pytest.mark.parametrize(
    ("command", "peers"),
    [("launch", "x"), ("launch b", "b"), ("launch --resume", "a x"), ("service", "a x"), ("weaver", "")],
)
def test_peers_after_a_launch_depend_on_the_next_command(host, command, peers):
    host.start("launch", "a")
    host.connect("x")
    assert [host.start(*command.split())[1] for _ in range(2)] == [peers.split()] * 2


def test_service_applies_its_configuration_after_a_crash_but_keeps_a_peer_forgotten(host):
    host.start("service", config="PEERS=forgotten removed kept")
    with host.open_store() as store:
        store.set_direct_peers(["removed", "kept"])
        store.set_running(True)
    assert host.start("service", config="PEERS=forgotten kept added")[1] == ["kept", "added"]


@pytest.mark.parametrize(("flags", "peers"), [({"--http-users": "root"}, []), ({}, ["a"])])
def test_record_of_0_3_0_shows_whether_its_peers_were_the_services(host, flags, peers):
    host.connect("a")
    record = {"flags": flags, "encryption": "off", "peers": "a"}
    Path(f"{host.prefix}data.sqlite.settings").write_text(json.dumps(record))
    assert host.start("service")[1] == peers


@pytest.mark.release
def test_launched_router_keeps_its_address_and_connected_peer(site):
    assert site.launch(f"--ipalloc-range={OTHER}")[0] == 0
    assert site.weave("expose")[1] == "10.40.0.1\n"
    assert site.launch("--replace")[::2] == (0, "")
    site.weave("connect", "127.0.0.9:9")
    site.weave("stop")
    assert site.launch()[0] == 0
    assert site.weave("status", "targets")[1] == "127.0.0.9:9\n"
    site.weave("stop")
    # Releases up to 0.2.0 have only the ring.
    (site.directory / "weavedata.sqlite.settings").unlink()
    assert site.launch()[0] == 0
    assert site.weave("expose")[1] == "10.40.0.1\n"
