"""A further data path needs only the `DataPath` interface and an entry in the list of builders."""

import asyncio
import logging
from random import Random

import pytest

from mesh.base.config import MeshConfig
from mesh.base.names import PeerName
from mesh.overlay.interfaces import LinkTraffic
from mesh.tcp import MeshService
from tests.mesh.overlay.fakes import FakePath, Recorder, ip, mac, params
from tests.namespaces import namespace, within
from weave_py.router.bridge.tap import lock_host
from weave_py.router.links.datapaths.assembly import build_datapaths
from weave_py.router.links.datapaths.builders import BUILDERS
from weave_py.router.links.datapaths.setup import prepare_host_datapath
from weave_py.shared.config.settings import Settings

LOG = logging.getLogger("test.assembly")
OURSELF, NEIGHBOUR = PeerName(0x020000000001), PeerName(2)


class RecordingTable:
    def __init__(self):
        self.owners = {}

    def set_mac_owner(self, mac, owner):
        self.owners[mac] = owner

    def read_last_seen(self, mac):
        return 0.0

    def set_routes(self, peers):
        return ()

    def clear_flood_hops(self, source):
        pass

    def set_flood_hops(self, source, hops):
        pass


class PigeonPath(FakePath):
    """A data path that is also its only link (RFC 1149)."""

    peer, cipher, revision = NEIGHBOUR, "wax seal", 0

    def __init__(self):
        super().__init__("pigeon")
        self.table = RecordingTable()

    def features(self):
        return {"PigeonLoft": "north"}

    def attach(self, sink):
        self.sink = sink

    def links(self):
        return [self]

    def read_traffic(self):
        return LinkTraffic(bytes_in=7, frames_in=1)

    def report(self):
        return {"Pigeon": {"Birds": 3}}

    def set_passwords(self, passwords, holders, *, encrypts):
        self.calls.append(("passwords", passwords))

    def drop_peer(self, name):
        self.calls.append(("drop", name))

    def close(self):
        self.calls.append(("close",))


@pytest.mark.parametrize(
    ("flags", "overlays"),
    [((), "fastdp sleeve tcp pigeon"), (("--no-fastdp", "--no-tcp-fallback"), "sleeve pigeon")],
    ids=["all", "sleeve"],
)
def test_further_data_path_is_announced_selected_reported_and_closed(flags, overlays):
    settings, pigeon = Settings(flags, {}), PigeonPath()

    def build_pigeon(context):
        context.restorers.append(lambda: ["the loft was open"])
        return pigeon

    async def exercise(host):
        service = MeshService(MeshConfig(OURSELF, "one"), uid=1, rng=Random(1), log=LOG)
        datapaths = build_datapaths(settings, host, service, LOG, (*BUILDERS, build_pigeon))
        try:
            overlay = service.router.overlay
            assert overlay.features()["Overlays"] == overlays and overlay.features()["PigeonLoft"] == "north"

            connection = overlay.prepare_connection(params({"Overlays": "pigeon"}), Recorder())
            connection.confirm()
            pigeon.events.on_established()
            assert connection.attrs()["name"] == "pigeon"
            assert datapaths.find_cipher(NEIGHBOUR) == "wax seal"
            assert datapaths.read_traffic() == {NEIGHBOUR: LinkTraffic(bytes_in=7, frames_in=1)}

            pigeon.sink.on_captured(ip(mac(2), mac(1)))
            assert pigeon.table.owners == {mac(1): OURSELF}

            report = datapaths.report()
            assert report["Pigeon"] == {"Birds": 3} and ("TCPFallback" in report) == ("tcp" in overlays)
            assert (report["Fastdp"] is not None) == ("fastdp" in overlays)
            assert [fault for restore in datapaths.restorers for fault in restore()] == ["the loft was open"]

            revision = datapaths.revision
            assert datapaths.revision == revision
            pigeon.revision += 1
            assert datapaths.revision != revision

            datapaths.set_passwords([b"secret"], (), encrypts=True)
            datapaths.drop_peer(NEIGHBOUR)
        finally:
            datapaths.close()

    with namespace() as netns:
        host = within(netns, lambda: prepare_host_datapath(settings, OURSELF, lock_host(), LOG))
        within(netns, lambda: asyncio.run(exercise(host)))
    assert pigeon.calls == [("confirm",), ("passwords", [b"secret"]), ("drop", NEIGHBOUR), ("close",)]
