"""Fuzz target for the texts that users give to `podman network create --opt`."""

from tests.fuzz.target import Target
from weave_py.hosts.docker.podman_options import NetavarkError, create_network, parse_attachment


def parse_options(text: bytes) -> None:
    """Parse `name=value,name=value`. A network that was created must accept its containers."""
    pairs = (each.partition("=") for each in text.decode(errors="surrogateescape").split(","))
    network = create_network({"name": "net", "options": {name: value for name, _, value in pairs}})
    try:
        parse_attachment({"network": network, "network_options": {}})
    except NetavarkError as error:
        raise AssertionError(text) from error


TARGETS = {"options": Target(parse_options, (NetavarkError,), [b"mtu=1300,metric=5,dns=t", b"no_default_route=1"])}
