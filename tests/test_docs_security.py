"""docs/security.md states the limits, rights and cryptography that the code has."""

import re
from pathlib import Path

import pytest

from dns import clients
from dns.forwarder import MAX_WAITING
from dns.message import EDNS_PAYLOAD_BYTES, MAX_QUERY_BYTES
from dns.table import MAX_NAMES
from linux.files import PRIVATE_FILE
from mesh.base.config import LIMITS
from mesh.base.text import MAX_TEXT_CHARACTERS
from mesh.base.timing import TIMING as MESH_TIMING
from mesh.overlay import mac
from mesh.overlay.bindings import MAX_REMOTE_BINDINGS
from mesh.overlay.bindings_wire import MAX_PER_HOST
from mesh.session.handshake import MAX_HANDSHAKE_BYTES
from mesh.session.messages import MAX_MESSAGE_BYTES
from mesh.session.rekeying import KEY_PACKETS
from weave_py import log
from weave_py.docker.requested_cidrs import MAX_ADDRESSES
from weave_py.http import messages as http
from weave_py.http import request_policy as gate
from weave_py.http import server as http_server
from weave_py.ipam.merge import MAX_RING_ENTRIES
from weave_py.ipam.wire import MAX_STATE_BYTES
from weave_py.monitor import routes, service
from weave_py.monitor.store import MAX_ALL_BYTES, MAX_ALL_FIELDS, MAX_BYTES
from weave_py.monitor.timing import TIMING as MONITOR_TIMING
from weave_py.npc.kernel import drops

ROOT = Path(__file__).parents[1]
PAGE = (ROOT / "docs/security.md").read_text()


@pytest.mark.parametrize(
    "stated",
    [
        f"{LIMITS.pending_handshakes} pending handshakes, {LIMITS.pending_handshakes_per_source} from one source",
        f"{LIMITS.accept_burst} connections from one source in a burst, then {LIMITS.accept_rate:.0f} a second",
        f"{MESH_TIMING.header_timeout:.0f} s for the protocol header, "
        f"{MAX_HANDSHAKE_BYTES >> 10} KiB and {MESH_TIMING.handshake_timeout:.0f} s for",
        f"A client gets {clients.QUERIES_PER_S:,} responses a second from memory, "
        f"or {clients.QUERIES_PER_S // clients.COST_SLOW_PATH:,} others",
        f"{gate._MAX_LOCAL} each for root's sockets",
        f"{gate._MAX_REMOTE} from other hosts, {gate._MAX_PER_SOURCE} from one source",
        f"| buffers | {gate.MAX_BUFFERED_BYTES >> 20} MiB each",
        f"they wait at least {('no', 'one', 'two', 'three')[gate.PAUSE_FACTOR]} times as long as it took",
        f"{http_server.TIMING.first_request:.0f} s until the first request, "
        f"{http_server._MAX_HEAD_BYTES >> 10} KiB of headers",
        f"{http_server._MAX_BODY_BYTES >> 10} KiB of body, {http._MAX_FIELDS:,} fields",
        f"(`/ui`) | {routes._MAX_STREAMS} each for root",
        f"{routes.MAX_STREAMS_PER_SOURCE} for one user or source",
        f"| {1 / MONITOR_TIMING.query_interval:.0f} a second for root",
        f"links of one peer | {LIMITS.peers:,} each |",
        f"links of all peers together | {LIMITS.all_links:,} |",
        f"discovered from peers | {LIMITS.targets:,}, with {LIMITS.dials:,} concurrent dials |",
        f"{LIMITS.offer_burst} in a burst, then {LIMITS.offer_rate:.0f} a second; {LIMITS.attempts} attempts at a time",
        f"{LIMITS.check_burst} in a burst, then {LIMITS.check_rate:.0f} a second. To all together: "
        f"{LIMITS.total_check_burst:,}, then {LIMITS.total_check_rate:.0f} a second",
        f"gossip queued for a slow peer | {LIMITS.outbox_bytes >> 20} MiB",
        f"{MAX_WAITING:,} pending queries",
        f"{MAX_QUERY_BYTES:,} bytes for a query",
        f"{EDNS_PAYLOAD_BYTES:,} bytes for a query, and for a response",
        f"{service.QUERIES_PER_S} a second from one peer, {service.QUERIES_OF_ALL_PER_S} from all",
        f"{MAX_PER_HOST:,} of one peer, {MAX_REMOTE_BINDINGS:,} in all",
        f"At most {MAX_ADDRESSES} addresses",
        f"log files have mode {PRIVATE_FILE:04o}",
        f"`weave-npc` remembers {drops._MAX_FLOWS:,} connections",
        f"names | {MAX_NAMES:,} |",
        f"the address ring | {MAX_RING_ENTRIES:,} parts |",
        f"mesh monitor | {MAX_ALL_FIELDS:,} values",
        f"{MAX_BYTES >> 20} MiB of one node, {MAX_ALL_BYTES >> 20} MiB in all",
        f"an IPAM message | {MAX_STATE_BYTES >> 20} MiB |",
        f"one message | {MAX_MESSAGE_BYTES >> 20} MiB |",
        f"for a slow peer | {LIMITS.unsent_bytes >> 20} MiB",
        f"{mac.MAX_PER_PEER:,} behind one peer, {mac.MAX_REMOTE:,} in all",
        f"such as a nickname | {MAX_TEXT_CHARACTERS} characters",
        f"{log.MAX_LINE_CHARACTERS:,} characters a line",
        f"{log._RATE_PER_S:.0f} a second after the first {log._BURST:.0f}",
        f"rotated at {log._MAX_FILE_BYTES >> 20} MiB, {log._KEPT_FILES} are kept",
    ],
)
def test_a_limit_is_stated_as_it_is(stated: str) -> None:
    assert stated in PAGE
    assert LIMITS.peers == LIMITS.links


def test_keys_live_as_long_as_stated() -> None:
    assert "after an hour, after 2³² packets" in PAGE
    assert (MESH_TIMING.key_lifetime, KEY_PACKETS) == (3600, 2**32)


@pytest.mark.parametrize("deployment", ["systemd/weave.service", "weave-daemonset.yaml"])
def test_every_capability_of_a_deployment_is_listed(deployment: str) -> None:
    lines = re.findall(r"(?:CapabilityBoundingSet=|\badd: )(.*)", (ROOT / "deploy" / deployment).read_text())
    granted = set(re.findall(r"[A-Z_]+", " ".join(lines).replace("CAP_", "")))
    assert granted
    assert granted <= set(re.findall(r"CAP_([A-Z_]+)", PAGE))


def test_own_cipher_code_is_named_and_only_decrypts() -> None:
    assert "`sleeve/core/aegis.c` decrypts them" in PAGE
    source = (ROOT / "sleeve/core/aegis.c").read_text()
    assert set(re.findall(r"\b(aegis_\w+)\(", source)) == {"aegis_works", "aegis_open"}
