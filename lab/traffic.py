"""Sends traffic between containers and checks that it arrives: pings, TCP, UDP, broadcast, multicast and DNS queries.

The senders and receivers are small programs that run in the containers' namespaces. Every wait has a timeout.
"""

import contextlib
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from lab.net import LabError, inside, load_factor, run

_PYTHON = (sys.executable, "-I", "-S", "-c")
_PORT = 5001

_TCP_SERVER = """
import hashlib,socket,sys
s=socket.socket(int(sys.argv[2]));s.setsockopt(1,2,1);s.bind(('',int(sys.argv[1])));s.listen(1);s.settimeout(60)
print('ready',flush=True);c,_=s.accept();c.settimeout(60);h=hashlib.sha256();n=0
while True:
    b=c.recv(1<<20)
    if not b: break
    h.update(b);n+=len(b)
print(n,h.hexdigest(),flush=True)
"""
_TCP_CLIENT = """
import hashlib,random,socket,sys,time
r=random.Random(1);h=hashlib.sha256();c=socket.create_connection((sys.argv[1],int(sys.argv[2])),20)
c.settimeout(60);left=int(sys.argv[3]);block=r.randbytes(1<<16);t=time.monotonic()
while left:
    b=block[:left];c.sendall(b);h.update(b);left-=len(b);block=block[7:]+block[:7]
c.shutdown(1);c.recv(1);print(h.hexdigest(),time.monotonic()-t,flush=True)
"""
# Its timeout runs only once stdin is closed, since a slow machine can take longer than that to start the sender.
_UDP_SERVER = """
import select,socket,struct,sys
s=socket.socket(10 if ':' in sys.argv[4] else 2,2);s.setsockopt(1,2,1);s.settimeout(float(sys.argv[3]))
group=sys.argv[2]
s.bind((group if group!='-' else '',int(sys.argv[1])))
if group not in('-','255.255.255.255') and int(group.split('.')[0])>=224:
    s.setsockopt(0,35,struct.pack('4s4s',socket.inet_aton(group),socket.inet_aton(sys.argv[4])))
print('ready',flush=True);got=[]
try:
    while len(got)<int(sys.argv[5]): select.select([s,0],[],[]);got.append(len(s.recv(65535)))
except TimeoutError: pass
print(' '.join(map(str,got)),flush=True)
"""
_UDP_CLIENT = """
import socket,sys,time
s=socket.socket(10 if ':' in sys.argv[1] else 2,2)
if ':' not in sys.argv[1]:
    s.setsockopt(1,6,1);s.setsockopt(0,32,socket.inet_aton(sys.argv[5]));s.setsockopt(0,33,4)
    s.setsockopt(0,10,int(sys.argv[6]))
for size in sys.argv[3].split(','):
    for _ in range(int(sys.argv[4])):
        s.sendto(bytes(int(size)),(sys.argv[1],int(sys.argv[2])));time.sleep(.02)
"""
_ECHO_SERVER = """
import socket,sys
s=socket.socket();s.setsockopt(1,2,1);s.bind(('0.0.0.0',int(sys.argv[1])));s.listen(1);s.settimeout(60)
print('ready',flush=True);c,_=s.accept();c.settimeout(300)
while b:=c.recv(4096): c.sendall(b)
"""
_ECHO_CLIENT = """
import signal,socket,sys,time
c=socket.create_connection((sys.argv[1],int(sys.argv[2])),20);c.settimeout(300);stop=[];n=0;longest=0.
signal.signal(signal.SIGTERM,lambda *_:stop.append(1));print('ready',flush=True);last=time.monotonic();shown=0.
while not stop:
    b=b'%08d'%n;c.sendall(b);got=b''
    while len(got)<8:
        m=c.recv(8-len(got))
        if not m: sys.exit('the other end closed')
        got+=m
    assert got==b;n+=1;now=time.monotonic();longest=max(longest,now-last);last=now;time.sleep(.05)
    if now-shown>.5: print(n,longest,flush=True);shown=now
print(n,longest,flush=True)
"""


@dataclass(slots=True)
class EchoSession:
    """A TCP connection under test: the number of exchanges, and the longest interruption in seconds."""

    exchanges: int = 0
    longest_gap: float = 0.0

    def read_progress(self, lines: Iterable[str]) -> None:
        """Update the counters from the client's output, until it exits."""
        for line in lines:
            exchanges, silence = line.split()
            self.exchanges, self.longest_gap = int(exchanges), float(silence)

    def has_exchanged(self, exchanges: int) -> bool:
        """Whether this many exchanges have succeeded."""
        return self.exchanges >= exchanges


def _spawn_program(namespace: str, program: str, *arguments: object) -> subprocess.Popen[str]:
    command = [*inside(namespace, *_PYTHON, program), *map(str, arguments)]
    # With its own session it gets as much CPU as a router, however busy the caller is. Source: sched(7), "autogroup".
    return subprocess.Popen(
        command,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )


def _start_server(namespace: str, program: str, *arguments: object) -> subprocess.Popen[str]:
    """Start a program in a namespace, and wait until it prints "ready"."""
    server = _spawn_program(namespace, program, *arguments)
    assert server.stdout is not None
    if server.stdout.readline() != "ready\n":
        raise LabError(f"no server in {namespace}: {server.communicate(timeout=10)[1].strip()}")
    return server


def _await_output(process: subprocess.Popen[str], timeout: float) -> str:
    timeout *= load_factor()
    try:
        output, errors = process.communicate(timeout=timeout)
    except subprocess.TimeoutExpired:
        process.kill()
        process.communicate()
        raise LabError(f"traffic did not end within {timeout:.0f} s") from None
    if process.returncode:
        raise LabError(errors.strip().splitlines()[-1] if errors.strip() else "traffic failed")
    return output


def ping(source: str, address: str, *, count: int = 3, size: int = 56, df: bool = False, device: str = "") -> bool:
    """Whether at least one of `count` echo requests from a container was answered."""
    flags = ["-M", "do"] if df else []
    flags += ["-I", device] if device else []
    command = ["ping", "-c", str(count), "-i", "0.2", "-W", "2", "-s", str(size), *flags, address]
    output = run(*inside(source, *command), check=False)
    return " received" in output and ", 0 received" not in output


@contextlib.contextmanager
def pinging(source: str, address: str) -> Iterator[None]:
    """Ping five times a second within the `with` block. Raises LabError if more than the last one was unanswered."""
    command = inside(source, "ping", "-q", "-i", "0.2", address)
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    try:
        yield
    finally:
        process.send_signal(signal.SIGINT)
        output = process.communicate(timeout=20)[0]
    counts = re.search(r"(\d+) packets transmitted, (\d+) received", output)
    if counts is None or int(counts[2]) < int(counts[1]) - 1:
        raise LabError(f"{source} to {address}: {output.strip()}")


@contextlib.contextmanager
def run_echo_session(source: str, target: str, address: str) -> Iterator[EchoSession]:
    """Exchange data over one TCP connection twenty times a second within the `with` block.

    Raises LabError if the connection breaks.
    """
    server = _start_server(target, _ECHO_SERVER, _PORT + 1)
    client = _start_server(source, _ECHO_CLIENT, address, _PORT + 1)
    conversation = EchoSession()
    assert client.stdout is not None and client.stderr is not None
    reader = threading.Thread(target=conversation.read_progress, args=(client.stdout,), daemon=True)
    reader.start()
    try:
        yield conversation
        client.send_signal(signal.SIGTERM)
        if client.wait(60):
            raise LabError(f"{source} to {address}: {client.stderr.read().strip()}")
        reader.join()
    finally:
        for process in (client, server):
            process.kill()
            process.wait()


def lookup(source: str, name: str, server: str, *, kind: str = "A") -> list[str]:
    """Run `dig` in a container, and return the sorted answers. `kind` X is a reverse lookup of an address.

    The result is empty for NODATA, NXDOMAIN and a timeout, which `+short` does not distinguish.
    """
    query = ("-x", name) if kind == "X" else (name, kind)
    output = run(*inside(source, "dig", "+short", "+time=2", "+tries=2", f"@{server}", *query), check=False)
    return sorted(line for line in output.splitlines() if not line.startswith(";"))


def send_tcp_stream(source: str, target: str, address: str, size: int, timeout: float = 120.0) -> float:
    """Stream `size` bytes to `address` in `target`, and return the seconds. Raises LabError if they are corrupted."""
    server = _start_server(target, _TCP_SERVER, _PORT, int(socket.AF_INET6 if ":" in address else socket.AF_INET))
    try:
        sent = _await_output(_spawn_program(source, _TCP_CLIENT, address, _PORT, size), timeout).split()
        received = _await_output(server, 30).split()
    finally:
        server.kill()
        server.wait()
    if received != [str(size), sent[0]]:
        raise LabError(f"{address}: sent {size} bytes {sent[0][:12]}, received {' '.join(received)[:40]}")
    return float(sent[1])


def send_datagrams(
    source: str,
    targets: dict[str, str],
    to: str,
    sizes: list[int],
    *,
    count: int = 5,
    wait: float = 15.0,
    df: bool = False,
) -> dict[str, list[int]]:
    """Send UDP datagrams, and return the sizes that each target received. `targets` maps namespaces to addresses.

    `to` is the address of one target, or an IPv4 broadcast or multicast address. `df` sets IPv4's Don't Fragment bit.
    """
    group = to if ":" not in to and (int(to.split(".")[0]) >= 224 or to.endswith(".255")) else "-"
    expected = count * len(sizes)
    servers = {name: _start_server(name, _UDP_SERVER, _PORT, group, wait, ip, expected) for name, ip in targets.items()}
    if group != "-":
        # Other hosts learn of a new member of the group within 0.2 s.
        time.sleep(0.2 * load_factor())
    source_address = run(*inside(source, "ip", "-4", "-o", "addr", "show", "dev", "ethwe")).split()[3].partition("/")[0]
    sizes_text = ",".join(map(str, sizes))
    _await_output(_spawn_program(source, _UDP_CLIENT, to, _PORT, sizes_text, count, source_address, 2 if df else 0), 60)
    return {name: [int(size) for size in _await_output(server, wait + 30).split()] for name, server in servers.items()}
