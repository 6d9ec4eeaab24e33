"""Provides both kinds of iptables to tests, and skips those whose kind is missing."""

import shutil
import subprocess

import pytest

from tests.namespaces import run

NATIVE, LEGACY = "iptables-nft", "iptables-legacy"


def needs(*programs: str) -> None:
    """Skip a test if this program is missing."""
    for program in programs:
        if shutil.which(program, path="/usr/sbin:/sbin:/usr/bin:/bin") is None:
            pytest.skip(f"{program} is not installed: apt-get install iptables ipset")


def iptables(place: str, program: str, *words: str) -> str:
    """Run an iptables program in a namespace, and return its output."""
    return run("ip", "netns", "exec", place, program, "-w", "5", *words)


def restore(place: str, program: str, text: str) -> None:
    """Load rules from the output of iptables-save."""
    command = ["ip", "netns", "exec", place, f"{program}-restore"]
    done = subprocess.run(command, input=text, text=True, capture_output=True, timeout=300, check=False)
    assert done.returncode == 0, done.stderr


def works(place: str, program: str) -> None:
    """Skip a test if this kernel does not support an iptables backend."""
    needs(program)
    command = ["ip", "netns", "exec", place, program, "-w", "5", "-S"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    if done.returncode:
        pytest.skip(f"this kernel lacks what {program} needs: a kernel with its modules")
