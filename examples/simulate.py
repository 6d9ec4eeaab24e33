"""100 routers in one process, on virtual time: they find each other from one address, then half of them is cut off.

.venv/bin/python -m examples.simulate
"""

from tests.mesh.sim import Network

COUNT = 100


def main() -> None:
    """Build the mesh, part it, join it again; print how long each takes in virtual seconds."""
    network = Network(seed := 1)
    clock = network.clock
    nodes = [network.add(number, mesh_degree=8) for number in range(1, COUNT + 1)]
    for node in nodes[1:]:
        node.connect(nodes[:1])
    print(f"seed {seed}: {COUNT} routers")
    clock.run(120, network.agree)
    print(f"all know the same topology after {clock.now():.1f} s")

    network.partition(range(1, COUNT // 2 + 1), range(COUNT // 2 + 1, COUNT + 1))
    clock.run(120)
    print(f"cut in two: router 1 knows {len(nodes[0].router.topology)} routers")

    network.partition()
    joined = clock.now()
    clock.run(600, lambda: len(nodes[0].router.topology) == COUNT and network.agree())
    print(f"joined again: all agree after {clock.now() - joined:.1f} s")


if __name__ == "__main__":
    main()
