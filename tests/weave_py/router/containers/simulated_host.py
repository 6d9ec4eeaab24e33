"""A host with the real table of endpoints, IPAM, names and state file. Only its kernel and its clock are simulated."""

import contextlib
import itertools
import logging
import shutil
import time
from pathlib import Path
from random import Random
from types import SimpleNamespace

from dns.registry import NameRegistry
from linux.netlink.rtnetlink import Link
from mesh.base.names import PeerName
from tests.weave_py.shared.ipam.hub import Hub, Neighbourhood, Wire
from weave_py.router.bridge.ports.identity import Identity
from weave_py.router.bridge.ports.pod_port import PodPort
from weave_py.router.containers.component import LocalContainers
from weave_py.router.containers.effects import LeasesAndNames
from weave_py.router.containers.holders import Holders
from weave_py.router.containers.host_reader import HostReader, Reading, UnknownPort
from weave_py.router.containers.table import EndpointTable
from weave_py.shared.ipam.interfaces import BootstrapMode
from weave_py.shared.ipam.ranges import Subnet
from weave_py.shared.ipam.service import Ipam
from weave_py.shared.runtime.timing import TIMING
from weave_py.shared.store.endpoint import Kind
from weave_py.shared.store.ipam import IpamJournal
from weave_py.shared.store.store import Store

LOG = logging.getLogger("test")
UNIVERSE = Subnet.parse("10.32.0.0/12")


def create_table(ipam=None, dns=None) -> EndpointTable:
    """Return a table that is not stored, for tests of its clients."""
    rows = SimpleNamespace(stage=lambda number, record: None, has_changes=False)
    return EndpointTable(rows, LeasesAndNames(ipam, dns, LOG), HostReader("weave", "/proc", UNIVERSE), LOG)


class Kernel(HostReader):
    """The ports by index. `after_reading` runs in the reader's thread, before the router gets the result."""

    def __init__(self, is_node):
        super().__init__("weave", "/proc", UNIVERSE, is_node=is_node)
        self.ports, self.bridge, self.unreadable, self.ended = {}, [], set(), set()
        self.ports_read, self.after_reading = 0, lambda: None
        self._numbers = itertools.count(1)

    def create_namespace(self, holder, process="") -> Identity:
        inode = next(self._numbers)
        return Identity(holder, f"boot {inode} 00", process, frozenset([holder, f"netns:{inode}"]))

    def add_port(self, identity, *cidrs, name="", alias="", interface="ethwe") -> int:
        index = next(self._numbers)
        link = Link(index, name or f"vethwepl{index}", "veth", "", 1376, 1, 2, index, alias)
        self.ports[index] = UnknownPort(link, interface, tuple(map(str, cidrs)), identity)
        return index

    def set_addresses(self, index, *cidrs):
        self.ports[index] = self.ports[index]._replace(cidrs=tuple(map(str, cidrs)))

    def delete_port(self, index):
        del self.ports[index]

    def read_records(self, records):
        return self._read({record.port for record in records} & self.ports.keys())

    def read_all(self, records, *, at_start):
        known = {record.port for record in records if record.kind is not Kind.API} | self.unreadable
        reading = self._read(self.ports)._replace(unknown=[self.ports[key] for key in self.ports.keys() - known])
        self.after_reading()
        return reading

    def _read(self, indexes):
        self.ports_read += len(indexes)
        ports = {key: None if key in self.unreadable else self.build_port(self.ports[key].cidrs) for key in indexes}
        return Reading(ports, set(self.ended), list(self.bridge))


class Host:
    def __init__(self, directory: Path, is_node):
        self.kernel, self.now, self.bound = Kernel(is_node), 0.0, []
        self._directory = directory
        self._copies = itertools.count()

    async def start(self, state=None):
        """Start a router, on a copy of a state file if one is given."""
        if state is not None:
            shutil.copy(state, self._directory / "weavedata.sqlite")
        self.store = Store(f"{self._directory}/weave")
        self.store.file.rows("PRAGMA synchronous=OFF")
        self.dns = NameRegistry(PeerName(1), "weave.local.", bool, time.time, self.store, LOG, lambda *_, size: None)
        self.ipam = Ipam(
            *(PeerName(1), "host", UNIVERSE, None, BootstrapMode(seeds=(PeerName(1),))),
            uid=1,
            mesh=Neighbourhood(Hub(), 1),
            journal=IpamJournal(self.store),
            rng=Random(1),
            log=LOG,
            released=lambda addresses: self.dns.release_addresses(map(str, addresses)),
        )
        leases = LeasesAndNames(self.ipam, self.dns, LOG)
        self.table = EndpointTable(self.store.endpoints, leases, self.kernel, LOG, clock=lambda: self.now)
        self.component = LocalContainers(self.table, self.store, self._load, LOG, lambda: self.bound)
        await self.component.load()
        self.store.set_running(True)
        await self.ipam.await_commit()

    async def _load(self):
        await self.dns.restore_names()
        await self.ipam.start(Wire(Hub(), 1))

    async def stop(self):
        for part in (self.component, self.dns, self.ipam):
            await part.stop()
        self.store.close()

    async def back_up(self) -> Path:
        """Return a copy of what is stored now, as a crash would leave it."""
        await self.dns.flush_journal()
        path = self._directory / f"copy{next(self._copies)}"
        self.store.file.rows("VACUUM INTO ?", str(path))
        return path

    async def restart(self, state=None):
        await self.stop()
        await self.start(state)

    @contextlib.contextmanager
    def full_disk(self):
        self.store.file.rows("PRAGMA query_only=ON")
        yield
        self.store.file.rows("PRAGMA query_only=OFF")

    async def attach(self, identity, kind=Kind.ATTACH):
        """Do what `weave attach` and `weave dns-add` do for a new container. Returns its port and its address."""
        identity = self.kernel.create_namespace(identity) if isinstance(identity, str) else identity
        holder = await Holders(self.table).resolve(identity, 0, attaches=True)
        number = self.table.open_request(kind, identity._replace(holder=holder))
        cidr = await self.ipam.allocate(holder, is_container=True)
        self.table.close_request(holder, number, port := self.kernel.add_port(identity, cidr))
        await self.table.commit()
        self.dns.add(f"port{port}.weave.local.", holder, str(cidr.addr))
        return port, cidr

    async def add_pod(self, container, interface="eth0"):
        pod = PodPort("weave", container, interface, "")
        number = self.table.open_request(Kind.CNI, Identity(pod.ident), network=pod.network)
        cidr = await self.ipam.allocate(pod.ident)
        port = self.kernel.add_port(None, cidr, alias=pod._replace(cidr=str(cidr)).alias())
        self.table.close_request(pod.ident, number, port, network=pod.network)
        return port, cidr

    async def delete_pod(self, holder, port):
        self.kernel.ports.pop(port, None)
        self.table.mark_ended(holder, Kind.CNI)
        await self.table.release(holder)

    async def tick(self, times=1):
        """Let periodic runs pass, and return the leases."""
        for _ in range(times):
            self.now += TIMING.container_scan
            await self.component.reconcile_all()
            await self.ipam.await_commit()
        return {holder: list(lease.cidrs) for holder, lease in self.ipam.owned().items()}

    def list_named(self):
        return sorted(container for _, container, _ in self.dns.own_names())


@contextlib.asynccontextmanager
async def simulated_host(directory, *, is_node=False):
    host = Host(directory, is_node)
    await host.start()
    try:
        yield host
    finally:
        await host.stop()
