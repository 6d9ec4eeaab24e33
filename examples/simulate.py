"""Simulates 100 routers on virtual time: they discover each other from one address, then the network is partitioned.

.venv/bin/python -m examples.simulate
"""

from tests.mesh.sim import Network

COUNT = 100


def main() -> None:
    """Form the mesh, partition it and heal it. Prints the convergence times in virtual seconds."""
    network = Network(seed := 1)
    clock = network.clock
    nodes = [network.add(number, mesh_degree=8) for number in range(1, COUNT + 1)]
    for node in nodes[1:]:
        node.connect(nodes[:1])
    print(f"seed {seed}: {COUNT} routers")
    clock.run(120, network.agree)
    print(f"topology converged after {clock.now():.1f} s")

    network.partition(range(1, COUNT // 2 + 1), range(COUNT // 2 + 1, COUNT + 1))
    clock.run(120)
    print(f"partitioned in halves: router 1 knows {len(nodes[0].router.topology)} routers")

    network.partition()
    healed_at = clock.now()
    clock.run(600, lambda: len(nodes[0].router.topology) == COUNT and network.agree())
    print(f"partition healed: topology converged after {clock.now() - healed_at:.1f} s")


if __name__ == "__main__":
    main()
