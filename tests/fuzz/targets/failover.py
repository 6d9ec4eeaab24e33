"""Fuzz targets for the probes and echo messages of failure detection."""

from fastdp.codec import parse_heartbeat_probe, parse_probe_reply, parse_probe_serial
from mesh.base.probing import parse_looped_probe
from mesh.failover.echo import decode_echo
from sleeve.probes import parse_probe
from tests.fuzz.target import Target
from tests.vectors import load


def _parse_probes(frame: bytes) -> None:
    for parse in (parse_probe, parse_looped_probe, parse_heartbeat_probe, parse_probe_reply, parse_probe_serial):
        parse(frame)


_SEEDS = [bytes.fromhex(vector["hex"]) for vector in load("mesh", "failover.json")]

TARGETS = {"probe": Target(_parse_probes, (), _SEEDS), "echo": Target(decode_echo, (), _SEEDS)}
