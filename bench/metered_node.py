"""A simulated router whose CPU time and received bytes are counted separately from those of the others."""

import time
from collections.abc import Callable

from mesh.base.timers import Scheduler, Timer
from mesh.session.connection import Connection
from tests.mesh.sim import Network, Node


class MeteredNode(Node):
    """Decodes every entry itself, as a real router does. It is its router's scheduler, so that timers are metered."""

    shares_entries = False

    def __init__(self, network: Network, number: int, uid: int, **changes: object) -> None:
        self.cpu_s = 0.0
        self.received_bytes = 0
        super().__init__(network, number, uid, **changes)

    def scheduler(self) -> Scheduler:
        return self

    def now(self) -> float:
        return self.network.clock.now()

    def call_later(self, delay: float, call: Callable[[], None]) -> Timer:
        return self.network.clock.call_later(delay, lambda: self.run_metered(call))

    def receive(self, connection: Connection, data: bytes) -> None:
        self.received_bytes += len(data)
        self.run_metered(lambda: connection.receive(data))

    def run_metered(self, call: Callable[[], None]) -> None:
        started = time.process_time()
        call()
        self.cpu_s += time.process_time() - started
