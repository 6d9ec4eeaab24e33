"""Helpers that give the lab's hosts keys, revoke them, and show whose frames arrive."""

import contextlib
import select
import socket
import subprocess
import sys
import time
from pathlib import Path

from lab.net import inside, load_factor
from lab.router import peer_name, socket_in, wait_until
from mesh.base.names import parse_peer_name
from weave_py.hosts.membership.authority import open_authority
from weave_py.hosts.membership.key_file import write_key_file

# An EtherType for local experiments (IEEE 802).
_ETHER_TYPE = 0x88B5


def find_authority(testbed) -> Path:
    return testbed.directory / "config.keys/authority"


def find_key(testbed, number):
    """Only host 1 has its key beside the authority."""
    return find_authority(testbed).with_name("host-key") if number == 1 else testbed.directory / f"key{number}"


def invite(testbed, number):
    """Write a host's current key, and return the flag for it."""
    with open_authority(find_authority(testbed), create=True) as authority:
        credentials = authority.issue_credentials(f"host{number}", parse_peer_name(peer_name(number)))
    write_key_file(find_key(testbed, number), credentials)
    return f"--key-file={find_key(testbed, number)}"


def start_with_key(testbed, number, peers, *flags, wait=True):
    """Start a router with the key that it had before, or else with a new one."""
    path = find_key(testbed, number)
    key = f"--key-file={path}" if path.exists() else invite(testbed, number)
    return testbed.start(number, peers, key, *flags, password="secret", wait=wait)


def start_revoke(testbed, router, label):
    variables = [*router.list_command_variables(), f"WEAVE_CONFIG={testbed.directory}/config"]
    command = inside(router.host.namespace, "env", *variables, sys.executable, "-m", "weave_py.cli", "revoke", label)
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def revoke(testbed, router, label):
    """Run `weave revoke`, and return its output and exit code."""
    with start_revoke(testbed, router, label) as process:
        return process.communicate()[0], process.returncode


def await_revocation(router, number):
    """Return as soon as a router has handled the revocation of a host."""
    wait_until("the revocation arrives", lambda: f"peer {peer_name(number)} was revoked" in router.log, 120, 0.05)
    # The router logs first, and answers only after the rest of that work.
    wait_until("the router answers", router.is_responding, 240)


def list_receivers(containers, sender):
    """Return the containers at which a broadcast or a unicast frame of `sender` arrives. It needs no reply."""
    with contextlib.ExitStack() as stack:
        sockets = {}
        for host, namespace in containers.items():
            sockets[host] = stack.enter_context(socket_in(namespace, socket.SOCK_DGRAM, socket.AF_PACKET))
            sockets[host].bind(("ethwe", _ETHER_TYPE))
        source = sockets.pop(sender)
        for _ in range(5):
            for mac in (b"\xff" * 6, *(sock.getsockname()[4] for sock in sockets.values())):
                source.sendto(bytes(46), ("ethwe", _ETHER_TYPE, 0, 0, mac))
            time.sleep(0.1 * load_factor())
        readable = select.select(sockets.values(), [], [], 0)[0]
        return {host for host, sock in sockets.items() if sock in readable}


def await_frames(containers, sender):
    others = containers.keys() - {sender}
    wait_until("frames reach all hosts", lambda: list_receivers(containers, sender) == others, 60)
