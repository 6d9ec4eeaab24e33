"""From `docker run` to the first answered ping: on the mesh's network, on Docker's own, and with Weave Net 2.8.

    script/bench docker [--rounds N]

In turns, with Debian's engine or the one that WEAVE_TEST_DOCKER names. WEAVE_NET_ROUTER names Weave Net's router;
without it that row is missing. On every network but its default bridge the engine also starts a name server for the
container, so there are two rows of Docker's.
"""

import argparse
import os
import statistics
import time

from lab.net import require_root
from lab.router import wait_until
from tests.weave_py.docker.docker_host import DockerHost, docker_hosts, missing

_BRIDGE, _CREATED, _OURS, _THEIRS = "Docker's default bridge", "docker network create", "weave_py", "Weave Net 2.8"


def prepare(host: DockerHost, weave_net: str) -> dict[str, str]:
    """An engine and a router, ours or Weave Net's; addresses that answer pings, by network."""
    host.start_engine()
    if weave_net:
        host.start_weave_net(weave_net)
    else:
        host.launch("--ipalloc-init=consensus=1")
    wait_until("the network weave", lambda: "weavemesh" in host.docker("network", "ls"), 60)
    host.docker("network", "create", "created")
    return {network: host.container(f"target-{network}", network=network) for network in ("bridge", "created", "weave")}


def seconds(host: DockerHost, network: str, target: str) -> tuple[float, float]:
    """Until a new container's first ping is answered, and from then until the container is removed."""
    begun = time.perf_counter()
    answered = 0.0
    ping = ("busybox", "ping", "-c", "1", "-w", "9", target)
    for line in host.lines("docker", "run", "--rm", "--pull", "never", "--network", network, *ping):
        if "bytes from" in line:
            answered = time.perf_counter()
    return answered - begun, time.perf_counter() - answered


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=15)
    options = parser.parse_args()
    require_root()
    if missing():
        raise SystemExit(missing())
    weave_net = os.environ.get("WEAVE_NET_ROUTER", "")
    with docker_hosts(2 if weave_net else 1, "bd") as hosts:
        targets = [prepare(host, program) for host, program in zip(hosts, ("", weave_net), strict=False)]
        rows = {
            _BRIDGE: (hosts[0], "bridge", targets[0]["bridge"]),
            _CREATED: (hosts[0], "created", targets[0]["created"]),
            _OURS: (hosts[0], "weave", targets[0]["weave"]),
        }
        if weave_net:
            rows[_THEIRS] = (hosts[1], "weave", targets[1]["weave"])
        taken: dict[str, list[tuple[float, float]]] = {name: [] for name in rows}
        for _ in range(options.rounds):
            for name, row in rows.items():
                taken[name].append(seconds(*row))
    print(f"{'network':24}answered after s  over the bridge s  removed after s")
    medians = {name: [statistics.median(part) for part in zip(*each, strict=True)] for name, each in taken.items()}
    for name, (answered, removed) in medians.items():
        print(f"{name:24}{answered:16.3f}  {answered - medians[_BRIDGE][0]:+17.3f}  {removed:15.3f}")


if __name__ == "__main__":
    main()
