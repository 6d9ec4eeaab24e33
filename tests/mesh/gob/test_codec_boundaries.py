"""The gob decoder at the limits of narrow integers and of type definitions."""

from typing import NamedTuple

import pytest

from mesh import gob
from mesh.gob import decoder
from mesh.gob.types import Basic, struct_of


class Record(NamedTuple):
    number: int = 0


RECORD = struct_of("Record", Record, Number=gob.UINT)


@pytest.mark.parametrize("kind", [gob.UINT16, gob.UINT32], ids=["16", "32"])
def test_narrow_integer_is_decoded_up_to_its_maximum(kind: Basic) -> None:
    narrow, maximum = struct_of("Record", Record, Number=kind), 2**kind.bits - 1
    assert gob.decode(gob.encode(RECORD, Record(maximum)), narrow) == Record(maximum)
    with pytest.raises(gob.GobError, match="out of range"):
        gob.decode(gob.encode(RECORD, Record(maximum + 1)), narrow)


def test_stream_is_refused_if_one_definition_exceeds_the_size_of_all() -> None:
    kind = struct_of("R" * decoder.MAX_DEFINITIONS_BYTES, Record, Number=gob.UINT)
    with pytest.raises(gob.GobError, match="too many types"):
        gob.decode(gob.encode(kind, Record(1)), RECORD)


@pytest.mark.parametrize("encoded", [b"\xfe\1", b"\xf7" + bytes(9), b"\x80"], ids=["truncated", "9 bytes", "128 bytes"])
def test_malformed_integer_is_refused(encoded: bytes) -> None:
    with pytest.raises(gob.GobError, match="invalid integer"):
        gob.Cursor(encoded).uint()


def test_second_definition_of_a_type_is_refused() -> None:
    stream = gob.encode(RECORD, Record(1))
    with pytest.raises(gob.GobError, match="duplicate type"):
        gob.decode(stream[: 1 + stream[0]] + stream, RECORD)
