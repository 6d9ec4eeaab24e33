"""Measures the time from `docker run` to the first ping reply: with weave_py, Docker's bridges and Weave Net 2.8.

    script/bench docker [--rounds N]

Rounds are interleaved, and use Debian's engine or the one that WEAVE_TEST_DOCKER names. The row of Weave Net needs the
path of its router in WEAVE_NET_ROUTER. Docker has two rows, because on every network but its default bridge the engine
also starts a DNS server for the container.
"""

import argparse
import os
import statistics
import time

from bench.references import OURS, name_weave_net
from bench.tables import Table, report_tables
from lab.net import require_root
from lab.router import wait_until
from tests.weave_py.hosts.docker.docker_host import DockerHost, docker_hosts, missing

_BRIDGE, _CREATED = "Docker's default bridge", "`docker network create`"


def prepare_host(host: DockerHost, weave_net: str) -> dict[str, str]:
    """Start an engine and a router, weave_py or Weave Net. Returns the address of a ping target on each network."""
    host.start_engine()
    if weave_net:
        host.start_weave_net(weave_net)
    else:
        host.launch("--ipalloc-init=consensus=1")
    wait_until("the network weave", lambda: "weavemesh" in host.docker("network", "ls"), 60)
    host.docker("network", "create", "created")
    return {network: host.container(f"target-{network}", network=network) for network in ("bridge", "created", "weave")}


def time_container(host: DockerHost, network: str, target: str) -> tuple[float, float]:
    """Return the seconds until a new container gets its first ping reply, and from then until it is removed."""
    started = time.perf_counter()
    answered = 0.0
    ping = ("busybox", "ping", "-c", "1", "-w", "9", target)
    for line in host.lines("docker", "run", "--rm", "--pull", "never", "--network", network, *ping):
        if "bytes from" in line:
            answered = time.perf_counter()
    return answered - started, time.perf_counter() - answered


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=15)
    options = parser.parse_args()
    require_root()
    if missing():
        raise SystemExit(missing())
    weave_net = os.environ.get("WEAVE_NET_ROUTER", "")
    with docker_hosts(2 if weave_net else 1, "bd") as hosts:
        targets = [prepare_host(host, program) for host, program in zip(hosts, ("", weave_net), strict=False)]
        rows = {
            _BRIDGE: (hosts[0], "bridge", targets[0]["bridge"]),
            _CREATED: (hosts[0], "created", targets[0]["created"]),
            OURS: (hosts[0], "weave", targets[0]["weave"]),
        }
        if weave_net:
            rows[name_weave_net()] = (hosts[1], "weave", targets[1]["weave"])
        timings: dict[str, list[tuple[float, float]]] = {name: [] for name in rows}
        for _ in range(options.rounds):
            for name, row in rows.items():
                timings[name].append(time_container(*row))
        version = hosts[0].docker("version", "-f", "{{.Server.Version}}").partition("+")[0]
    medians = {name: list(map(statistics.median, zip(*rounds, strict=True))) for name, rounds in timings.items()}
    header = (f"network, on Docker {version}", "first reply, ms", "ratio to the default bridge", "removal, ms")
    base = medians[_BRIDGE][0]
    figures = [(name, reply * 1e3, reply / base, removal * 1e3) for name, (reply, removal) in medians.items()]
    report_tables(Table("docker", header, figures))


if __name__ == "__main__":
    main()
