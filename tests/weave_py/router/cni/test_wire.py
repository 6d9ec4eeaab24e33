"""The shim's protocol, the spool, and the decoding of configurations."""

import os
import struct
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.vectors import ROOT
from weave_py.router.bridge.ports.pod_port import PodPort, parse_pod_alias
from weave_py.router.cni.config import decode_config, parse_config
from weave_py.router.cni.errors import CniError
from weave_py.router.cni.spool import Spool
from weave_py.router.cni.wire import (
    HEADER_SIZE,
    ShimProtocolError,
    ShimRequest,
    ShimResponse,
    ShimRole,
    decode_request,
    encode_request,
    hash_spool_name,
)

WORDS = st.text(st.characters(codec="utf-8", exclude_characters="\0", exclude_categories=["Cs"]), max_size=20)


@given(
    st.sampled_from(ShimRole),
    st.dictionaries(st.from_regex(r"CNI_[A-Z]{1,8}", fullmatch=True), WORDS, max_size=5),
    st.binary(max_size=100),
)
def test_encoded_request_decodes_unchanged(role: ShimRole, environment: dict[str, str], configuration: bytes) -> None:
    request = ShimRequest(role, environment, configuration)
    assert decode_request(encode_request(request)) == request


@given(st.binary(max_size=80))
def test_malformed_request_raises_only_wire_error(data: bytes) -> None:
    good = encode_request(ShimRequest(ShimRole.NET, {"CNI_COMMAND": "DEL"}, b"{}"))
    for attempt in (data, good[: len(data) % len(good)], good[:HEADER_SIZE] + data):
        try:
            decode_request(attempt)
        except ShimProtocolError:
            continue


def test_response_has_header_output_and_prefixed_warnings() -> None:
    warnings = b"weave-cni: one\nweave-cni: two\n"
    assert (
        ShimResponse(b"{}", ("one", "two"), 3).encode() == struct.pack("=III", 3, 2, len(warnings)) + b"{}" + warnings
    )


def test_spool_stores_one_file_per_interface_and_ignores_partial_files(tmp_path: Path) -> None:
    spool = Spool(tmp_path / "cni")
    assert spool.list_names() == []
    request = ShimRequest(ShimRole.NET, {"CNI_CONTAINERID": "c1", "CNI_IFNAME": "eth0"}, b"{}")
    name = hash_spool_name(ShimRole.NET, "c1", "eth0")
    for _ in range(2):
        spool.store(request)
    assert spool.list_names() == [name]
    (tmp_path / "cni/.123-half").touch()
    (tmp_path / "cni/0123456789abcdef").write_bytes(encode_request(request))
    assert spool.read(name) == request
    with pytest.raises(ShimProtocolError, match="its content does not match its name"):
        spool.read("0123456789abcdef")
    spool.remove("0123456789abcdef")
    spool.remove(name)
    spool.remove(name)
    assert spool.list_names() == []
    (tmp_path / "cni/.123-half").unlink()
    spool.store(request)
    spool.clear()
    assert os.listdir(tmp_path) == []


@pytest.mark.parametrize("network", ["weave", "", "a b", "x" * 300, "ü"])
def test_port_alias_fits_the_kernel_and_identifies_the_pod(network: str) -> None:
    port = PodPort(network, "c" * 64, "a-long-name-123", "10.32.0.255/12")
    alias = port.alias()
    assert len(alias.encode()) < 256
    found = parse_pod_alias(alias)
    assert found is not None
    assert (found.container, found.interface, found.cidr) == (port.container, port.interface, port.cidr)
    assert found.belongs_to(network)
    assert not found.belongs_to("another")
    assert parse_pod_alias("some text of somebody") is None


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "unexpected end of JSON input"),
        ("notjson", "invalid character 'o' in literal null (expecting 'u')"),
        ("}", "invalid character '}' looking for beginning of value"),
        ("[]", "it is no JSON object"),
    ],
)
def test_invalid_json_is_reported_in_the_words_of_weave_net(text: str, message: str) -> None:
    with pytest.raises(CniError) as error:
        decode_config(text.encode())
    assert str(error.value) == f"decoding version from network config: {message}"


def test_field_names_are_case_insensitive() -> None:
    """Go's decoder accepts any case. If the field `subnet` were missed, pods would get addresses of another subnet."""
    version, document = decode_config((ROOT / "cni/cni-other-case.json").read_bytes())
    network = parse_config(version, document, "", "weave")
    assert (network.mtu, network.subnet, network.hairpin) == (1300, "10.40.0.0/13", True)
    assert [str(route.destination) for route in network.routes] == ["10.0.0.0/8"]
    shouted = b'{"CNIVERSION": "1.0.0", "RuntimeConfig": {"IPs": ["10.32.0.9"]}, "IPAM": {"Gateway": "10.32.0.1"}}'
    network = parse_config(*decode_config(shouted), "", "weave")
    assert (network.version, network.requested_ipv4, str(network.gateway)) == ("1.0.0", "10.32.0.9", "10.32.0.1")


@given(
    st.recursive(st.none() | st.booleans() | st.integers() | WORDS, lambda x: st.lists(x) | st.dictionaries(WORDS, x))
)
def test_arbitrary_field_values_raise_only_cni_error(value: object) -> None:
    """A configuration is accepted or refused; nothing else happens."""
    for key in ("bridge", "mtu", "hairpinMode", "ipam", "dns", "runtimeConfig", "args", "cni.dev/valid-attachments"):
        for document in ({key: value}, {"ipam": {"routes": [value], "gateway": value}}, {"args": {"cni": value}}):
            try:
                parse_config("1.0.0", document, f"IP={value}", "weave")
            except CniError:
                continue
