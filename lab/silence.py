"""Measures interruptions of the traffic between containers during a change.

Each container sends twenty messages a second to every other one, over UDP and over one TCP connection, and records
every gap of more than 0.1 s. Some containers only reply, so that bridges cannot learn their addresses from other
traffic.
"""

import json
import signal
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Self

from lab.net import LabError, inside

_EXIT_TIMEOUT_S = 20.0
_PROGRAM = """
import json,selectors,signal,socket,sys,time
own,reply_only,peers=sys.argv[1],sys.argv[2]=='answers',sys.argv[3:]
PORT,INTERVAL,MIN_GAP=5010,0.05,0.1
last_seen,gaps,links={},[],{}
def record_arrival(peer,kind):
    now=time.monotonic();last=last_seen.get((peer,kind));last_seen[peer,kind]=now
    if last is not None and now-last>MIN_GAP: gaps.append([peer,kind,last,now])
def end(*_):
    for peer,kind in list(last_seen): record_arrival(peer,kind)
    print(json.dumps(gaps),flush=True);sys.exit(0)
signal.signal(signal.SIGTERM,end)
selector=selectors.DefaultSelector()
udp=socket.socket(socket.AF_INET,socket.SOCK_DGRAM);udp.bind((own,PORT));udp.setblocking(False)
server=socket.socket();server.setsockopt(1,2,1);server.bind((own,PORT));server.listen(50);server.setblocking(False)
selector.register(udp,1,'udp');selector.register(server,1,'server')
def link(sock,peer):
    sock.setblocking(False);sock.setsockopt(6,1,1);links[peer]=sock;selector.register(sock,1,peer)
def send(peer):
    try: udp.sendto(b'x'*64,(peer,PORT))
    except OSError: pass
    try: links[peer].send(b'x'*64)
    except (OSError,KeyError): pass
for peer in peers:
    for _ in range(100):
        try: sock=socket.create_connection((peer,PORT),5,(own,0));break
        except OSError: time.sleep(0.1)
    link(sock,peer)
due=started=time.monotonic();ready=False
while True:
    # A gap lies between two messages, so the measurement begins when every flow has had its first one.
    if not ready and all((peer,kind) in last_seen for peer in peers for kind in ('UDP','TCP')):
        ready=True;print('ready',flush=True)
    if not ready and time.monotonic()>started+60: sys.exit('no message has arrived')
    for key,_ in selector.select(max(0,due-time.monotonic())):
        if key.data=='server':
            sock,address=server.accept();link(sock,address[0]);continue
        try:
            if key.data=='udp': _,(peer,_)=udp.recvfrom(999);kind='UDP'
            else:
                peer,kind=key.data,'TCP'
                if not key.fileobj.recv(1<<16): raise OSError
        except OSError:
            if key.data!='udp': selector.unregister(key.fileobj)
            continue
        record_arrival(peer,kind)
        if reply_only:
            try: udp.sendto(b'x',(peer,PORT)) if kind=='UDP' else key.fileobj.send(b'x')
            except OSError: pass
    if time.monotonic()>=due:
        due=max(due+INTERVAL,time.monotonic())
        if not reply_only:
            for peer in list(links): send(peer)
"""


@dataclass(frozen=True, slots=True)
class Gap:
    """`listener` received nothing from `speaker` by UDP or TCP between these times (monotonic clock, seconds)."""

    listener: str
    speaker: str
    protocol: str
    begun: float
    ended: float


class OutageMeter:
    """Runs the traffic within the `with` block. `talkers` and `answerers` map namespaces to their addresses."""

    def __init__(self, talkers: Mapping[str, str], answerers: Mapping[str, str]) -> None:
        self._talkers = talkers
        self._answerers = answerers
        self._processes: dict[str, subprocess.Popen[str]] = {}
        self.gaps: list[Gap] = []

    def __enter__(self) -> Self:
        try:
            for namespace, address in self._answerers.items():
                self._start_endpoint(namespace, address, "answers")
            # Each container connects to those that listen already, so that every pair has one connection.
            listening = list(self._answerers.values())
            for namespace, address in self._talkers.items():
                self._start_endpoint(namespace, address, "talks", *listening)
                listening.append(address)
        except BaseException:
            self._kill_processes()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        try:
            for process in self._processes.values():
                process.send_signal(signal.SIGTERM)
            for address, process in self._processes.items():
                output, stderr = process.communicate(timeout=_EXIT_TIMEOUT_S)
                if process.returncode:
                    raise LabError(f"{address}: {stderr.strip()[-300:]}")
                self.gaps += [Gap(address, *gap) for gap in json.loads(output)]
        finally:
            self._kill_processes()

    def longest(self, begun: float, ended: float) -> dict[tuple[str, str, str], float]:
        """Return the longest gap that began between two times, for each pair and protocol; 0 if there was none."""
        addresses = [*self._talkers.values(), *self._answerers.values()]
        longest = {
            (one, other, protocol): 0.0
            for index, one in enumerate(addresses)
            for other in addresses[index + 1 :]
            for protocol in ("UDP", "TCP")
            if one in self._talkers.values()
        }
        for gap in self.gaps:
            if begun <= gap.begun < ended:
                directions = ((gap.listener, gap.speaker, gap.protocol), (gap.speaker, gap.listener, gap.protocol))
                key = next(direction for direction in directions if direction in longest)
                longest[key] = max(longest[key], gap.ended - gap.begun)
        return longest

    def _start_endpoint(self, namespace: str, address: str, *arguments: str) -> None:
        command = inside(namespace, sys.executable, "-I", "-S", "-c", _PROGRAM, address, *arguments)
        process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        self._processes[address] = process
        assert process.stdout is not None
        if process.stdout.readline().strip() != "ready":
            raise LabError(
                f"{address} cannot reach all peers: {process.communicate(timeout=_EXIT_TIMEOUT_S)[1].strip()[-300:]}"
            )

    def _kill_processes(self) -> None:
        for process in self._processes.values():
            if process.poll() is None:
                process.kill()
                process.wait()
