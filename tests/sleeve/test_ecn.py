"""RFC 6040 in both packet paths: normal mode with peers that announce it, and compatibility mode with others."""

from contextlib import closing
from itertools import product

import pytest

from mesh.base.config import ROUTER_PRIORITY
from sleeve.datagram import frame_header
from sleeve.ecn import CE, ECT_0, ECT_1, NOT_ECT, read_ecn
from tests.namespaces import run
from tests.sleeve.nodes import NO_CORE, play, until, up
from tests.sleeve.offload import Packet, Vnet
from tests.sleeve.stacks import FAR, LOCAL, REMOTE, WITHOUT_ECN, Stack

EF = 46 << 2
VALUES = (NOT_ECT, ECT_0, ECT_1, CE)
# RFC 6040, figure 4: for each inner value, the results for the outer `VALUES`. None is a drop.
DECAPSULATED = {
    NOT_ECT: (NOT_ECT, NOT_ECT, NOT_ECT, None),
    ECT_0: (ECT_0, ECT_0, ECT_1, CE),
    ECT_1: (ECT_1, ECT_1, ECT_1, CE),
    CE: (CE, CE, CE, CE),
}


@pytest.fixture(params=["native", "python"])
def packets(request):
    if request.param == "native":
        pytest.importorskip("sleeve._sleeve", reason=NO_CORE)
    return request.param


@pytest.fixture
def stack(packets):
    with closing(Stack(packets)) as stack:
        stack.read_sent()
        yield stack


def build_frame(ecn, destination=LOCAL, source=REMOTE, size=100, **fields):
    return Packet(destination, source, bytes(size), tos=EF | ecn, udp=True, **fields).to_bytes()


def stop_rounds(node):
    node.path._round_timer.cancel()


def receive(stack, source, destination, frames, outer):
    stack.neighbours[source].set_ecn(outer)
    stack.neighbours[source].send(b"".join(frame_header(source, destination, len(frame)) + frame for frame in frames))
    stack.settle()


@pytest.mark.parametrize("v6", [False, True])
def test_every_frame_of_a_datagram_is_decapsulated_by_the_rfc(stack, v6):
    for inner, outer in product(VALUES, VALUES):
        receive(stack, 2, 1, [build_frame(inner, v6=v6)] * 2, outer)
        result = DECAPSULATED[inner][VALUES.index(outer)]
        assert stack.injected() == ([] if result is None else [build_frame(result, v6=v6)] * 2)
    assert stack.counts["marked-not-ect"] == 2


@pytest.mark.parametrize("v6", [False, True])
def test_only_frames_with_the_same_value_share_a_datagram_and_their_order_stays(stack, v6):
    values = [ECT_0, ECT_0, NOT_ECT, ECT_1, ECT_1, CE, ECT_0]
    frames = [build_frame(ecn, REMOTE, LOCAL, v6=v6) for ecn in values]
    for frame in frames:
        stack.tap.send(Vnet().to_bytes() + frame)
    stack.settle()
    sent, datagrams = stack.neighbours[2].read_sent()
    assert [row[4:] for row in sent] == list(zip(frames, values, strict=True)) and datagrams == 5


@pytest.mark.parametrize(("hop", "outer"), [(3, CE), (WITHOUT_ECN, NOT_ECT)])
def test_relay_passes_a_mark_on_and_uses_compatibility_mode_towards_an_older_peer(stack, hop, outer):
    receive(stack, 2, hop, [build_frame(ECT_0, FAR)], CE)
    assert [row[4:] for row in stack.read_sent()] == [(build_frame(CE, FAR), outer)]


def test_outer_field_of_an_older_peer_is_ignored(stack):
    frames = [build_frame(ecn, REMOTE, FAR) for ecn in VALUES]
    receive(stack, WITHOUT_ECN, 2, frames, CE)
    assert [row[4:] for row in stack.read_sent()] == list(zip(frames, VALUES, strict=True))


def test_heartbeat_and_nat_traversal_are_not_ect_after_a_frame_that_is(stack):
    neighbour = stack.neighbours[2]
    link = next(link for link in stack.data_path.links() if link.peer == 2)
    for send_other in (
        lambda: link.send_special(link.link.heartbeat, df=False),
        lambda: stack.data_path.send_datagram(b"check", neighbour.sock.getsockname(), None),
    ):
        link.channel.send(1, 2, build_frame(ECT_0), False)
        stack.settle()
        send_other()
        assert [neighbour.receive()[1] for _ in range(2)] == [ECT_0, NOT_ECT]


@pytest.mark.root
@pytest.mark.parametrize("family", [4, 6])
def test_congested_underlay_marks_batches_and_fragments_which_keep_the_routers_priority(packets, family):
    async def scenario(one, two):
        run("nft", f"""table inet t {{
            chain c {{
                type filter hook output priority 0
                meta priority != {ROUTER_PRIORITY >> 16:x}:0 drop
                ip ecn ect0 ip ecn set ce
                # On some kernels, `ip6 ecn set ce` has no effect.
                ip6 ecn ect0 @nh,0,16 set 0x6030
            }}
        }}""")  # fmt: skip
        stop_rounds(one)
        await until(lambda: one.forwarder.link.ecn.is_valid)
        for size, ecn in product((1300, 8000), (ECT_0, NOT_ECT)):
            two.frames.clear()
            for _ in range(10):
                one.forwarder.channel.send(1, 2, build_frame(ecn, size=size), size < 1400)
            await until(lambda: len(two.frames) == 10)
            assert {read_ecn(frame) for _, _, frame in two.frames} == {CE if ecn else NOT_ECT}

    play(scenario, (packets, packets), family=family)


@pytest.mark.root
@pytest.mark.parametrize("dropped", [ECT_0, ECT_1, CE])
def test_underlay_that_drops_one_value_gets_only_not_ect_while_it_does(packets, dropped):
    async def scenario(one, two):
        async def run_round():
            one.forwarder.send_round_heartbeat(one.path.loop.time(), includes_slow=True)
            one.forwarder.check_mtu(one.path.loop.time())
            # The MTU is confirmed after the ECN tests.
            await until(lambda: not one.forwarder.mtu.probing)

        async def deliver_frame():
            two.frames.clear()
            one.forwarder.channel.send(1, 2, build_frame(dropped), True)
            await until(lambda: two.frames)

        rule = f"table ip t {{ chain c {{ type filter hook input priority 0; ip ecn {dropped} drop; }}; }}"
        run("nft", rule)
        stop_rounds(one)
        for node in (one, two):
            node.forwarder.confirm()
        await until(lambda: up(one) and up(two))
        await deliver_frame()

        run("nft", "delete table ip t")
        await run_round()
        await until(lambda: one.forwarder.link.ecn.is_valid)

        run("nft", rule)
        await run_round()
        await run_round()
        await deliver_frame()

    play(scenario, (packets, packets), wait=False)
