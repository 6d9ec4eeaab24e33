"""The counters of an interface, in a network namespace of their own."""

import os
import subprocess
import sys

from tests.namespaces import namespace

# /proc/self/net belongs to the main thread's namespace, so the reader needs a process of its own.
READER = """
import socket
from linux.interface_counters import read_interface_counters
socket.socket(socket.AF_INET, socket.SOCK_DGRAM).sendto(bytes(100), ("127.0.0.1", 9))
print(read_interface_counters("lo").tx_packets, read_interface_counters("missing"))
"""


def test_counters_are_read_beside_an_interface_whose_name_is_not_utf8():
    with namespace() as netns:
        subprocess.run(["ip", "-n", netns, "link", "add", os.fsdecode(b"bad\xff"), "type", "bridge"], check=True)
        output = subprocess.check_output(["ip", "netns", "exec", netns, sys.executable, "-c", READER], text=True)
    # The datagram, and the ICMP error for its closed port.
    assert output == "2 None\n"
