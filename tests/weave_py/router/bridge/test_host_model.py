"""What the model of the host tells its observers, and when its version changes."""

import asyncio
import logging
import socket
from unittest.mock import Mock

from linux.netlink.codec import NLMSG_OVERRUN
from tests.namespaces import namespace, run, within
from tests.weave_py.router.bridge.iptables import NATIVE, works
from weave_py.router.bridge import host_model
from weave_py.router.bridge.repair import BridgeSpec
from weave_py.router.bridge.watch import BridgeWatch


def run_on_host(scenario, program=None):
    """Run `scenario(model, execute)` in a new namespace."""

    async def start():
        model = host_model.HostModel()
        try:
            async with asyncio.timeout(120):
                await scenario(model, lambda command: run("ip", "netns", "exec", host, *command.split()))
        finally:
            await model.stop()

    with namespace() as host:
        if program:
            works(host, program)
        within(host, lambda: asyncio.run(start()))


def test_every_change_gives_one_new_version():
    async def scenario(model, execute):
        version = await model.read_whole_version()
        for command in (
            "ip link add left type bridge",
            "ip addr add 10.1.1.1/24 dev left",
            "ip -6 addr add fd00::1/64 dev left",
            # `left` stays down: setting it up causes late notifications (link watcher, link-local address, DAD).
            "ip link set left mtu 1400",
            "ip route add 10.2.0.0/16 dev lo",
            "ip rule add to 10.3.0.0/16 lookup 7",
            "nft add table inet other",
            "nft add chain inet other c",
            "nft flush ruleset",
            "ip link del left",
            f"{NATIVE} -P FORWARD DROP",
        ):
            execute(command)
            previous, version = version, await model.read_whole_version()
            assert previous != version == await model.read_whole_version(), command

    run_on_host(scenario, NATIVE)


def test_prompt_observer_ends_a_batch_and_gets_only_later_changes(monkeypatch):
    monkeypatch.setattr(host_model, "_BATCH_S", 3600)

    async def scenario(model, execute):
        batched, prompt = [], asyncio.Queue()
        with model.observe(batched.extend):
            execute("ip link add left type bridge")
            await asyncio.sleep(0.05)
            assert not batched
            with model.observe(prompt.put_nowait, prompt=True):
                assert batched and prompt.empty()
                execute("ip link add right type bridge")
                assert b"right" in (await prompt.get())[0].payload

    run_on_host(scenario)


def test_overrun_reaches_an_observer_that_selects_nothing():
    async def scenario(model, execute):
        batches = asyncio.Queue()
        with model.observe(batches.put_nowait, lambda event: False):
            model._interfaces.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
            for number in range(8):
                execute(f"ip link add b{number} type bridge")
            assert [event.kind for event in await batches.get()] == [NLMSG_OVERRUN]

    run_on_host(scenario)


def test_address_changes_of_any_interface_reach_the_mesh():
    async def scenario(model, execute):
        execute("ip link add x type bridge")
        changed, exposure = asyncio.Event(), Mock(lock=asyncio.Lock())
        # No repair runs, so that every notification is this test's.
        await exposure.lock.acquire()
        watch = BridgeWatch(BridgeSpec("weave", "", 1400), model, exposure, [], changed.set, logging.getLogger("test"))
        task = asyncio.create_task(watch.run())
        await changed.wait()
        for change in ("add 10.1.1.1/24", "del 10.1.1.1/24", "add fd00::1/64", "del fd00::1/64"):
            changed.clear()
            execute(f"ip addr {change} dev x")
            await changed.wait()
        assert task.cancel()

    run_on_host(scenario)


def test_observer_that_raises_affects_neither_the_others_nor_the_reader():
    async def scenario(model, execute):
        events, errors, bug = [], [], ValueError()
        asyncio.get_running_loop().set_exception_handler(lambda loop, context: errors.append(context["exception"]))
        with model.observe(Mock(side_effect=bug)), model.observe(events.extend):
            execute("ip link add left type bridge")
            model.read_version()
        assert events and errors == [bug]

    run_on_host(scenario)
