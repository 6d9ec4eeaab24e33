"""Splits a stream into lines of limited length. Sans-IO."""

from weave_py.shared.kube_api.errors import KubeError


class LineSplitter:
    """Buffers the bytes of a stream. `limit` is the maximum length of a line in bytes."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._partial: list[bytes] = []
        self._size = 0

    def feed(self, chunk: bytes) -> list[bytes]:
        """Return the completed, non-empty lines without their line ends. Raises KubeError if a line is too long."""
        first, *rest = chunk.split(b"\n")
        self._buffer_part(first)
        if not rest:
            return []
        lines = [b"".join(self._partial), *rest[:-1]]
        self._partial.clear()
        self._size = 0
        self._buffer_part(rest[-1])
        return [line for line in lines if line]

    def _buffer_part(self, part: bytes) -> None:
        self._size += len(part)
        if self._size > self._limit:
            raise KubeError(f"a line of the stream has more than {self._limit} bytes")
        if part:
            self._partial.append(part)
