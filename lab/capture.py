"""Captures and counts packets between the lab's hosts, at a host's port of the switch.

Source: docs/protocol/vxlan.md, "Packet".
"""

import contextlib
import json
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field

from lab.net import LabError, Underlay, inside

_PROGRAM = """
import json,signal,socket,sys
s=socket.socket(socket.AF_PACKET,socket.SOCK_RAW,socket.htons(3));s.setsockopt(1,33,64<<20);s.bind((sys.argv[1],0))
marks=[m.encode() for m in sys.argv[2:]]
counts={'esp':0,'esp_in_udp':0,'clear':0,'marked':0,'sizes':{},'spis':{},'senders':{},'first':''};stop=[]
signal.signal(signal.SIGTERM,lambda *_:stop.append(1));s.settimeout(.2);print('ready',flush=True)
while not stop:
    try: p=s.recv(65600)
    except TimeoutError: continue
    if any(m in p for m in marks): counts['marked']+=1
    v6=p[12:14]==b'\\x86\\xdd'
    if not v6 and p[12:14]!=b'\\x08\\0': continue
    protocol,end=(p[20],54) if v6 else (p[23],14+4*(p[14]&15))
    if protocol==50:
        counts['esp']+=1;spi=p[end:end+4].hex();counts['spis'][spi]=counts['spis'].get(spi,0)+1
        size=str(len(p)-14);counts['sizes'][size]=counts['sizes'].get(size,0)+1
    elif protocol==17 and p[end:end+4]==b'\\x1a\\x80'*2 and p[end+8:end+9]==b'\\0':
        counts['esp_in_udp']+=1;size=str(len(p)-14);counts['sizes'][size]=counts['sizes'].get(size,0)+1
    elif protocol==17 and p[end+8:end+12]==b'\\x08\\0\\0\\0' and int.from_bytes(p[end+2:end+4],'big') in (6784,7001):
        counts['clear']+=1;counts['first']=counts['first'] or p.hex()[:200]
        sender=socket.inet_ntop(socket.AF_INET6,p[22:38]) if v6 else socket.inet_ntoa(p[26:30])
        counts['senders'][sender]=counts['senders'].get(sender,0)+1
print(json.dumps(counts),flush=True)
"""


@dataclass(slots=True)
class PacketCounts:
    """Counts of captured packets: ESP, unencrypted VXLAN (`clear`), and those that contain a marker (`marked`).

    `first` is the start of the first VXLAN packet, in hex. `sizes` counts ESP packets by IP length, `spis` by SPI.
    `senders` counts the unencrypted VXLAN packets by their outer source address. ESP in UDP is counted apart from
    `esp`, and only on port 6784.
    """

    esp: int = 0
    esp_in_udp: int = 0
    clear: int = 0
    marked: int = 0
    first: str = ""
    sizes: dict[str, int] = field(default_factory=dict)
    spis: dict[str, int] = field(default_factory=dict)
    senders: dict[str, int] = field(default_factory=dict)


@contextlib.contextmanager
def capture_packets(underlay: Underlay, number: int, *marks: str) -> Iterator[PacketCounts]:
    """Capture at a host's switch port within the `with` block. The counts are filled in when the block ends."""
    command = inside(underlay.switch, sys.executable, "-I", "-S", "-c", _PROGRAM, f"p{number}", *marks)
    sniffer = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    wire = PacketCounts()
    try:
        assert sniffer.stdout is not None
        if sniffer.stdout.readline() != "ready\n":
            raise LabError("the capture did not start")
        yield wire
        sniffer.terminate()
        for name, value in json.loads(sniffer.communicate(timeout=30)[0]).items():
            setattr(wire, name, value)
    finally:
        sniffer.kill()
        sniffer.wait()
