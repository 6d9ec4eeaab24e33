"""Connects two hosts of the lab through a relay that drops, duplicates and delays packets.

The relay replaces netem, which a kernel may lack. The hosts' ports leave the switch's bridge and are joined by packet
sockets. Offloads are disabled, so that the relay sees packets as they would be on a wire.
"""

import contextlib
import subprocess
import sys
from collections.abc import Iterator

from lab.net import LabError, Underlay, inside, run

_OFFLOADS = ("tx", "tso", "gso", "gro", "tx-udp-segmentation")
_PROGRAM = """
import random,select,socket,sys,time
one,two=(socket.socket(socket.AF_PACKET,socket.SOCK_RAW,socket.htons(3)) for _ in '12')
for s,name in zip((one,two),sys.argv[1:3]):
    s.setsockopt(1,33,16<<20);s.setsockopt(263,23,1)
    s.bind((name,0));s.setblocking(False)
loss,twice,late=(float(a)/100 for a in sys.argv[3:6]);r=random.Random(int(sys.argv[6]))
other={one:two,two:one};delayed=[];print('ready',flush=True)
def send(s,p):
    try: s.send(p)
    except OSError: pass
while True:
    for s in select.select([one,two],[],[],.002)[0]:
        for _ in range(64):
            try: p=s.recv(65536)
            except BlockingIOError: break
            d=r.random()
            if d<loss: continue
            if d<loss+twice: send(other[s],p)
            if loss+twice<=d<loss+twice+late: delayed.append((time.monotonic()+r.random()*.004,other[s],p))
            else: send(other[s],p)
    now=time.monotonic();due=[h for h in delayed if h[0]<=now];delayed=[h for h in delayed if h[0]>now]
    for _,s,p in due: send(s,p)
"""


@contextlib.contextmanager
def impair_link(
    underlay: Underlay, one: int, two: int, *, loss: float = 0, duplicate: float = 0, delay: float = 0, seed: int = 1
) -> Iterator[None]:
    """Connect two hosts only through the relay, within the `with` block.

    `loss`, `twice` and `late` are the percentages of all packets that are dropped, duplicated and delayed.
    """
    ports = (f"p{one}", f"p{two}")
    for number, port in zip((one, two), ports, strict=True):
        run("ip", "-n", underlay.switch, "link", "set", port, "nomaster", "promisc", "on")
        for namespace, device in ((underlay.switch, port), (underlay.host(number).namespace, "eth0")):
            for offload in _OFFLOADS:
                run(*inside(namespace, "ethtool", "-K", device, offload, "off"), check=False)
    numbers = [str(value) for value in (loss, duplicate, delay, seed)]
    command = inside(underlay.switch, sys.executable, "-I", "-S", "-c", _PROGRAM, *ports, *numbers)
    relay = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    try:
        assert relay.stdout is not None
        if relay.stdout.readline() != "ready\n":
            raise LabError("the packet relay did not start")
        yield
    finally:
        relay.kill()
        relay.communicate()
        for port in ports:
            run("ip", "-n", underlay.switch, "link", "set", port, "master", "br0", check=False)
