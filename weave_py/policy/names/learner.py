"""The learner process: reads the DNS responses that wait in the queue, allows their addresses, and lets them pass.

It inherits the queue and a control socket from weave-npc, and ends with that socket. Each request is a line of JSON,
and gets one in response:

    sync        learn for `patterns` from now on (null: also for the kernel's sets); with `repair`, check all elements.
                `domain` is the cluster's domain
    pause       serve the waiting responses, and let further ones pass unseen until the next `sync`
    candidates  list the addresses whose use by connections matters
    names       list the names of these `addresses`, also of retired ones
    save        return the known `aliases`, with the names of addresses
    restore     add the `aliases` of an earlier learner
    count       only report the counts since the last response, as every response does
    expire      retire the candidates that have expired and are not among the `used` ones of their set

It parses what the network sends, so it first gives up the right to open any further file or socket.
Any error of the kernel ends the process. weave-npc then lets the waiting responses pass, and starts another.
"""

import json
import select
import signal
import socket
import sys
import time
from collections import Counter
from typing import Any

from dns.message import MessageError
from linux.nft.nfqueue import PacketQueue
from linux.nft.wire import NftError
from linux.privileges import CAP_NET_ADMIN, forbid_new_descriptors, limit_capabilities
from weave_py.policy.names.addresses import LearnedAddresses
from weave_py.policy.names.responses import CLUSTER_DOMAIN, parse_response
from weave_py.policy.names.sets import SetWriter
from weave_py.policy.names.streams import MessageExtractor
from weave_py.policy.names.watchdog import Watchdog

_QUEUE_PACKETS = 1024
# The packets that share a transaction. The first of them waits until the last is parsed.
_BATCH_PACKETS = 16
_READ_BYTES = 1 << 16


class Learner:
    def __init__(self, queue: PacketQueue, control: socket.socket, min_ttl: int) -> None:
        self._queue = queue
        self._control = control
        self._requests = bytearray()
        self._extractor = MessageExtractor()
        self._learned = LearnedAddresses(min_ttl)
        self._writer = SetWriter(self._learned)
        self._watchdog = Watchdog()
        self._counts: Counter[str] = Counter()
        self._candidates_listed_at = 0.0
        self._cluster_domain = CLUSTER_DOMAIN

    def run(self) -> None:
        """Serve until weave-npc closes the control socket or dies. Raises NftError, OSError."""
        self._writer.select_sets(None, time.monotonic())
        poll = select.epoll()
        poll.register(self._queue, select.EPOLLIN)
        poll.register(self._control, select.EPOLLIN)
        limit_capabilities(CAP_NET_ADMIN)
        forbid_new_descriptors()
        self._queue.set_length(_QUEUE_PACKETS)
        is_connected = True
        while is_connected:
            for descriptor, _ in poll.poll(self._renew_watchdog()):
                if descriptor == self._queue.fileno():
                    self._serve_queue()
                else:
                    is_connected = self._serve_requests()
        # Closing the queue would drop the responses in it.
        self._drain_queue()
        self._learned.restore_evicted(time.monotonic())
        self._writer.write_changes()

    def _renew_watchdog(self) -> float:
        """Renew the watchdog if that is due. Return the seconds until the next renewal."""
        now = time.monotonic()
        if now >= self._watchdog.due_at:
            self._watchdog.renew(now)
        return self._watchdog.due_at - now

    def _drain_queue(self) -> None:
        self._queue.set_length(0)
        while self._serve_queue():
            pass

    def _serve_queue(self) -> bool:
        """Learn from a batch of packets and let them pass. Return whether there were any."""
        packets = self._queue.read_packets(_BATCH_PACKETS)
        if not packets:
            return False
        now = time.monotonic()
        try:
            for _, packet in packets:
                for message in self._extractor.extract_messages(packet):
                    self._learn_message(message, now)
            self._writer.write_changes()
        finally:
            self._queue.accept_through(packets[-1].packet_id)
        return True

    def _learn_message(self, message: bytes, now: float) -> None:
        self._counts["responses"] += 1
        try:
            resolution = parse_response(message)
        except MessageError:
            self._counts["malformed"] += 1
            return
        if resolution is not None:
            self._learned.learn(resolution, now, self._cluster_domain)

    # --- requests ---

    def _serve_requests(self) -> bool:
        """Answer the complete requests. Return whether weave-npc is still connected."""
        try:
            chunk = self._control.recv(_READ_BYTES)
            self._requests += chunk
            if b"\n" in chunk:
                *lines, self._requests = self._requests.split(b"\n")
                for line in lines:
                    self._control.sendall(json.dumps(self._answer_request(json.loads(line))).encode() + b"\n")
        except ConnectionError:
            return False
        return bool(chunk)

    def _answer_request(self, request: dict[str, Any]) -> dict[str, object]:
        response: dict[str, object] = {}
        match request["ask"]:
            case "sync":
                self._cluster_domain = bytes.fromhex(request["domain"])
                self._sync_sets(request["patterns"], repair=request["repair"])
            case "pause":
                self._drain_queue()
            case "candidates":
                self._candidates_listed_at = time.monotonic()
                candidates = set(self._learned.list_candidates(self._candidates_listed_at))
                response["candidates"] = [address.hex() for address in candidates]
            case "names":
                found = self._learned.find_names(set(map(bytes.fromhex, request["addresses"])))
                response["names"] = {address.hex(): sorted(its_names) for address, its_names in found.items()}
            case "save":
                response["aliases"] = self._learned.encode(time.time() - time.monotonic())
            case "restore":
                try:
                    self._learned.restore(request["aliases"], time.time() - time.monotonic(), time.monotonic())
                except ValueError as error:
                    response["error"] = str(error)
            case "expire":
                used = {name: set(map(bytes.fromhex, addresses)) for name, addresses in request["used"].items()}
                self._learned.expire(self._candidates_listed_at, used)
                self._writer.write_changes()
        counts, self._counts = self._counts, Counter()
        counts["evictions"], self._learned.evictions = self._learned.evictions, 0
        return {"counts": counts, **response}

    def _sync_sets(self, patterns: list[str] | None, *, repair: bool) -> None:
        self._writer.select_sets(patterns, time.monotonic())
        self._queue.set_length(_QUEUE_PACKETS)
        # The queue's table may be new, and a pod may start as soon as this request is answered.
        self._watchdog.renew(time.monotonic())
        for set_name in list(self._learned.set_names) if repair else ():
            self._writer.repair_set(set_name)
            self._serve_queue()
            self._renew_watchdog()


def main() -> None:
    """Run the learner.

    The arguments are the queue's number, the descriptors of the queue and the control socket, and the least TTL.
    """
    number, queue, control, min_ttl = map(int, sys.argv[1:])
    # A signal to the whole process group is for weave-npc, which ends this process in order.
    for signal_number in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM):
        signal.signal(signal_number, signal.SIG_IGN)
    try:
        Learner(PacketQueue(number, socket.socket(fileno=queue)), socket.socket(fileno=control), min_ttl).run()
    except (NftError, OSError) as error:
        sys.exit(f"learner of DNS names: {error}")


if __name__ == "__main__":
    main()
