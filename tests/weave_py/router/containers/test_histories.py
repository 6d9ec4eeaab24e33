"""The table's invariants hold in generated histories of containers, crashes, old backups and full disks."""

import contextlib
from random import Random

import pytest

from tests.effort import effort
from weave_py.router.bridge.ports.pod_port import parse_pod_alias
from weave_py.shared.ipam.interfaces import Cidr, IpamError


class History:
    """Each method without an underscore, other than `check`, is one step."""

    def __init__(self, host, rng):
        self._host, self._kernel, self._rng = host, host.kernel, rng
        self._backups = []
        # The ports whose names must exist.
        self._named = set()

    async def attach(self):
        """There are few names, so ended containers return, and running ones lose their names to new ones."""
        name = self._rng.choice(["web", "db", "job"])
        for index, port in self._kernel.ports.items():
            if port.identity and port.identity.holder == name:
                (inode,) = identifiers = port.identity.identifiers - {name}
                renamed = port.identity._replace(holder=inode, identifiers=identifiers)
                self._kernel.ports[index] = port._replace(identity=renamed)
                self._named.discard(index)
        self._named.add((await self._host.attach(name))[0])

    async def add_pod(self):
        await self._host.add_pod(self._rng.randbytes(32).hex())

    async def vanish(self):
        self._kernel.ports.pop(self._choose_port(), None)

    async def detach(self):
        if port := self._kernel.ports.pop(self._choose_port(), None):
            address = Cidr.parse(port.cidrs[0]).addr
            if pod := parse_pod_alias(port.link.alias):
                await self._host.delete_pod(pod.ident, port.link.index)
            else:
                await self._host.table.release(self._host.ipam.find_holder(address), [address])
            assert self._host.ipam.find_holder(address) is None

    async def release_in_vain(self):
        for holder in list(self._host.ipam.owned()):
            await self._host.table.release(holder)

    async def wait(self):
        self._kernel.unreadable = {self._choose_port()}
        await self._host.tick(self._rng.randrange(1, 6))
        self._kernel.unreadable = set()

    async def fill_disk(self):
        with self._host.full_disk():
            for step in (self.detach, *[self._host.tick] * 4):
                with contextlib.suppress(IpamError):
                    await step()

    async def restart(self):
        await self._host.restart()

    async def crash(self):
        self._backups.append(await self._host.back_up())
        await self._host.restart(self._backups[-1])

    async def restore_backup(self):
        if self._backups:
            self._named.clear()
            await self._host.restart(self._rng.choice(self._backups))

    def _choose_port(self):
        return self._rng.choice([*self._kernel.ports] or [0])

    def check(self):
        ipam, names = self._host.ipam, self._host.dns.own_names()
        holders = [ipam.find_holder(Cidr.parse(port.cidrs[0]).addr) for port in self._kernel.ports.values()]
        assert None not in holders, "no address is released while a port has it"
        assert len(set(holders)) == len(holders), "no two containers share an address or a holder"
        assert all(ipam.find_holder(Cidr.parse(f"{ip}/12").addr) == holder for _, holder, ip in names)
        expected = {f"port{index}.weave.local." for index in self._named & self._kernel.ports.keys()}
        assert expected <= {name for name, _, _ in names}, "a running container keeps its name"


STEPS = [name for name in vars(History) if not name.startswith("_") and name != "check"] + ["attach"] * 2


@pytest.mark.parametrize("seed", range(effort(200, 3)))
async def test_leases_and_names_follow_their_containers(host, seed):
    history = History(host, rng := Random(seed))
    for step in rng.choices(STEPS, k=40):
        print(step)
        await getattr(history, step)()
        history.check()
    # Every ended container is cleaned up, even beside ports that cannot be read.
    host.kernel.unreadable = set(host.kernel.ports)
    assert len(await host.tick(5)) == len(host.kernel.ports)
    host.kernel.ports.clear()
    assert (await host.tick(5), host.list_named(), host.store.endpoints.load("")) == ({}, [], [])
