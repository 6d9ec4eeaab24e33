"""A mesh whose containers request each other by name while its routers are replaced. Benchmarks use it too."""

import contextlib
import os
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

from lab.net import inside
from lab.request_load import Endpoint
from lab.router import RANGE, Router, wait_until
from tests.clusters import Cluster, cluster, mesh_links

PASSWORD = "a password for restarts"
# The seconds of requests after each restart, so that one does not hide the effects of another.
_PAUSE_S = 0.5
_START_TIMEOUT_S = 300.0


@contextlib.contextmanager
def named_mesh(
    builds: Sequence[Path | str | None],
    *,
    password: str | None = PASSWORD,
    fastdp: bool = False,
    prepare: Callable[[Cluster], None] = lambda testbed: None,
) -> Iterator[tuple[Cluster, list[Endpoint]]]:
    """Yield a mesh with a named container on each host. All hosts know only the first.

    A build is this checkout (None), the directory of a release, or the path of Weave Net's router as a text.
    """
    foreign = {number: build for number, build in enumerate(builds, 1) if isinstance(build, str)}
    with cluster(list(foreign), next(iter(foreign.values()), ""), ipam=RANGE, dns=True, fastdp=fastdp) as testbed:
        prepare(testbed)
        for number, build in enumerate(builds, 1):
            start_router(testbed, number, password, None if isinstance(build, str) else build)
        testbed.await_links(mesh_links(len(builds)))
        yield testbed, [_add_container(testbed, number) for number in testbed.routers]


def start_router(testbed: Cluster, number: int, password: str | None = PASSWORD, build: Path | None = None) -> Router:
    flags = ["--dns-listen-address=0.0.0.0:53"] if number in testbed.foreign else []
    return testbed.start(number, [] if number == 1 else [1], *flags, password=password, build=build)


def _add_container(testbed: Cluster, number: int) -> Endpoint:
    router, container, name = testbed.routers[number], testbed.attach(number), f"web{number}.weave.local"
    router.add_name(name, container.namespace, container.address)
    if router.foreign is None:
        return Endpoint(inside(container.namespace), name, router.await_dns_address())
    address = router.allocate("weave:expose")
    router.request_ok("POST", f"/expose/{address}")
    return Endpoint(inside(container.namespace), name, address.partition("/")[0])


def get_address(testbed: Cluster, number: int) -> str:
    """Return the address that a host's router has allocated to its container."""
    (cidr,) = testbed.routers[number].list_allocations()[testbed.underlay.container(number)]
    return cidr.partition("/")[0]


def replace_routers(testbed: Cluster, *numbers: int) -> None:
    """Replace these routers at the same time, each in the quickest way that it has, and wait for all links."""

    def replace(number: int) -> None:
        previous = testbed.routers[number]
        if previous.foreign is None:
            assert previous.process is not None
            start_router(testbed, number, previous.password, previous.build)
            previous.process.wait(_START_TIMEOUT_S)
            wait_until("the new router answers", testbed.routers[number].is_responding, _START_TIMEOUT_S)
        else:
            previous.stop()
            router = start_router(testbed, number, previous.password)
            # Weave Net forgets names, and learns those of its own containers from Docker.
            namespace = testbed.underlay.container(number)
            router.add_name(f"web{number}.weave.local", namespace, get_address(testbed, number))

    # `weave launch --replace` sets this variable. It does not wait long enough for a router in an emulated guest.
    with mock.patch.dict(os.environ, WEAVE_REPLACE="1"), ThreadPoolExecutor(len(numbers)) as pool:
        list(pool.map(replace, numbers))
    testbed.await_links(mesh_links(len(testbed.routers)))
    time.sleep(_PAUSE_S)
