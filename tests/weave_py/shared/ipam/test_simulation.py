"""Thousands of random events among several peers, some with 2.8's rules, with checks after each.

Never two users or owners of an address, the universe always covered, versions that only rise, a space that matches the
ring, what was answered is kept; and when the network is well again: agreement, and nobody waits for what there is.
"""

from random import Random

import pytest

from tests.effort import effort
from tests.weave_py.shared.ipam.world import INITS, World

NORMAL_STEPS = effort(20_000, 3000)
LONG_STEPS = 1_000_000
# The long run is divided into cases, so that the cores share it.
SHARES = 4


def simulate(seed: int, steps: int, *, mixed: bool = False) -> int:
    """One world, from its beginning to its rest, again and again; how many events that were."""
    rng = Random(seed)
    inits = INITS[seed % len(INITS)]
    olds = [number for number in range(1, len(inits) + 1) if mixed and rng.random() < 0.4]
    world = World(rng, inits, olds)
    while world.steps < steps:
        for _ in range(250):
            world.step()
        world.settle()
        assert world.core(world.living()[0]).ledger.ring
    assert world.answers > steps / 100
    return world.steps


def administer(seed: int, rounds: int) -> int:
    """Between random events: hosts that die for good, leave in order, or lose their disk."""
    rng = Random(seed)
    world = World(rng, INITS[seed % len(INITS)])
    for _ in range(rounds):
        for _ in range(100):
            world.step()
        peer, other = rng.sample(list(world.peers.values()), 2)
        match rng.randrange(3):
            case 0:
                world.remove_dead(peer, other)
            case 1:
                world.hand_over(peer)
            case 2:
                world.lose_state(peer)
    return world.steps


def run(steps: int, first_seed: int, stride: int = 1) -> int:
    """All kinds of worlds until there were so many events."""
    done, seed = 0, first_seed
    while done < steps:
        done += simulate(seed, 500) + simulate(seed, 500, mixed=True) + administer(seed, 3)
        seed += stride
    return done


# Coverage tracing would triple its time, which can exceed the timeout on a slow machine.
@pytest.mark.no_cover
@pytest.mark.timeout(1800)
def test_random_simulations_keep_the_invariants(capsys: pytest.CaptureFixture[str]) -> None:
    done = run(NORMAL_STEPS, first_seed=1)
    with capsys.disabled():
        print(f" [{done} simulated steps]", end="")
    assert done >= NORMAL_STEPS


@pytest.mark.release
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("share", range(SHARES))
def test_million_simulated_steps_keep_the_invariants(share: int) -> None:
    steps = LONG_STEPS // SHARES
    assert run(steps, first_seed=1000 + share, stride=SHARES) >= steps
