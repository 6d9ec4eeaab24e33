"""Reads and writes Bolt files, in which Weave Net stores its state. Sans-IO.

Any valid layout can be read: either meta page, branch pages, overflow pages, separate or inline buckets; the list of
free pages is ignored. Each page is read once and overlaps are refused, so time and memory are limited by the size of
the file. A written file has one leaf page for each bucket. Source: bbolt, "File layout".
"""

import struct
from collections.abc import Mapping
from typing import NamedTuple, Union

Bucket = dict[bytes, Union[bytes, "Bucket"]]

_PAGE = struct.Struct("<QHHI")
_META = struct.Struct("<IIIIQQQQQ")
_SUM = struct.Struct("<Q")
_LEAF = struct.Struct("<IIII")
_BRANCH = struct.Struct("<IIQ")
_BUCKET = struct.Struct("<QQ")
_MAGIC, _VERSION = 0xED0CDAED, 2
_IS_BRANCH, _IS_LEAF, _IS_META, _IS_FREELIST = 1, 2, 4, 16
_IS_BUCKET = 1
_PAGE_SIZES = tuple(1 << bits for bits in range(9, 17))
_PAGE_SIZE = 4096
# Bolt's branch pages have at least dozens of entries, so a deeper tree contains a loop.
_MAX_DEPTH = 32


class BoltError(Exception):
    """Not a valid Bolt file; the text is one line."""


class _Meta(NamedTuple):
    page_size: int
    root: int
    transaction: int


def parse(content: bytes) -> Bucket:
    """Parse a file into its buckets, by name. Raises BoltError."""
    metas = [meta for size in _PAGE_SIZES for start in (0, size) if (meta := _parse_meta(content, start, size))]
    if not metas:
        raise BoltError("it has no valid meta page")
    meta = max(metas, key=lambda meta: meta.transaction)
    return _Reader(content, meta.page_size).read_bucket(meta.root, 0)


def _parse_meta(content: bytes, start: int, page_size: int) -> _Meta | None:
    """Parse the meta page at an offset; None unless it is valid for this page size."""
    fields_at = start + _PAGE.size
    end = fields_at + _META.size
    if end + _SUM.size > len(content):
        return None
    magic, format_version, size, _, root, _, _, _, transaction = _META.unpack_from(content, fields_at)
    (checksum,) = _SUM.unpack_from(content, end)
    if (magic, format_version, size) != (_MAGIC, _VERSION, page_size):
        return None
    return _Meta(page_size, root, transaction) if checksum == _hash_fnv1a(content[fields_at:end]) else None


class _Reader:
    """Reads the pages of one file, each at most once."""

    def __init__(self, content: bytes, page_size: int) -> None:
        self._content = memoryview(content)
        self._page_size = page_size
        self._seen: set[int] = set()
        # The keys of an inline bucket count twice: as part of the outer page, and as keys.
        self._budget = 2 * len(content)

    def read_bucket(self, page: int, depth: int) -> Bucket:
        entries: Bucket = {}
        self._read_tree(page, depth, entries)
        return entries

    def _read_tree(self, page: int, depth: int, entries: Bucket) -> None:
        if depth > _MAX_DEPTH:
            raise BoltError("its pages do not form a tree")
        span = self._read_page(page)
        _, flags, count, _ = _PAGE.unpack_from(span)
        if flags & _IS_LEAF:
            self._read_leaf(span, count, depth, entries)
        elif flags & _IS_BRANCH:
            for index in range(count):
                _, _, child = _BRANCH.unpack_from(span, self._locate_element(span, index, _BRANCH.size))
                self._read_tree(child, depth + 1, entries)
        else:
            raise BoltError(f"page {page} is neither branch nor leaf")

    def _read_page(self, page: int) -> memoryview:
        """Return a page with its overflow pages."""
        start = page * self._page_size
        if page in self._seen or start + self._page_size > len(self._content):
            raise BoltError(f"page {page} is {'used twice' if page in self._seen else 'beyond the end'}")
        name, _, _, overflow = _PAGE.unpack_from(self._content, start)
        end = start + (overflow + 1) * self._page_size
        if name != page or end > len(self._content):
            raise BoltError(f"page {page} is damaged")
        self._seen.update(range(page, page + overflow + 1))
        return self._content[start:end]

    def _read_leaf(self, span: memoryview, count: int, depth: int | None, entries: Bucket) -> None:
        """Read the elements of a leaf page. `depth` is None for an inline bucket, which contains only values."""
        for index in range(count):
            offset = self._locate_element(span, index, _LEAF.size)
            flags, position, key_size, value_size = _LEAF.unpack_from(span, offset)
            value_at = offset + position + key_size
            end = value_at + value_size
            self._budget -= key_size + value_size
            if end > len(span) or self._budget < 0:
                raise BoltError("an element is larger than its page")
            key, value = bytes(span[offset + position : value_at]), span[value_at:end]
            if not flags & _IS_BUCKET:
                entries[key] = bytes(value)
            elif depth is None:
                # Bolt never creates these, and they could multiply the data to read.
                raise BoltError("an inline bucket holds a bucket")
            else:
                entries[key] = self._read_nested_bucket(value, depth + 1)

    def _read_nested_bucket(self, value: memoryview, depth: int) -> Bucket:
        """Read a nested bucket, whose value is the number of its root page, or an inline page."""
        if len(value) < _BUCKET.size:
            raise BoltError("a bucket is cut short")
        root, _ = _BUCKET.unpack_from(value)
        if root:
            return self.read_bucket(root, depth)
        inline = value[_BUCKET.size :]
        if len(inline) < _PAGE.size:
            raise BoltError("a bucket is cut short")
        _, flags, count, _ = _PAGE.unpack_from(inline)
        if not flags & _IS_LEAF:
            raise BoltError("an inline bucket is not a leaf")
        entries: Bucket = {}
        self._read_leaf(inline, count, None, entries)
        return entries

    @staticmethod
    def _locate_element(span: memoryview, index: int, size: int) -> int:
        offset = _PAGE.size + index * size
        if offset + size > len(span):
            raise BoltError("a page has more elements than fit")
        return offset


def build(buckets: Mapping[bytes, Mapping[bytes, bytes]]) -> bytes:
    """Build a file with these buckets: two meta pages, an empty freelist, and a leaf page for each bucket."""
    free, root = 2, 3
    pages: list[bytes] = []
    names: dict[bytes, bytes] = {}
    for name, values in buckets.items():
        number = root + 1 + sum(len(page) for page in pages) // _PAGE_SIZE
        names[name] = _BUCKET.pack(number, 0)
        pages.append(_build_leaf_page(number, values, 0))
    top = _build_leaf_page(root, names, _IS_BUCKET)
    if len(top) > _PAGE_SIZE:
        raise BoltError("more buckets than a page holds")
    count = root + 1 + sum(len(page) for page in pages) // _PAGE_SIZE
    metas = [_build_meta_page(number, root, free, count) for number in (0, 1)]
    return b"".join([*metas, _pad_page(_PAGE.pack(free, _IS_FREELIST, 0, 0)), top, *pages])


def _build_meta_page(number: int, root: int, free: int, count: int) -> bytes:
    fields = _META.pack(_MAGIC, _VERSION, _PAGE_SIZE, 0, root, 0, free, count, number)
    return _pad_page(_PAGE.pack(number, _IS_META, 0, 0) + fields + _SUM.pack(_hash_fnv1a(fields)))


def _build_leaf_page(number: int, values: Mapping[bytes, bytes], flags: int) -> bytes:
    elements, content = [], b""
    for index, (key, value) in enumerate(sorted(values.items())):
        position = (len(values) - index) * _LEAF.size + len(content)
        elements.append(_LEAF.pack(flags, position, len(key), len(value)))
        content += key + value
    size = _PAGE.size + len(elements) * _LEAF.size + len(content)
    head = _PAGE.pack(number, _IS_LEAF, len(elements), (size - 1) // _PAGE_SIZE)
    return _pad_page(head + b"".join(elements) + content)


def _pad_page(page: bytes) -> bytes:
    return page + bytes(-len(page) % _PAGE_SIZE)


def _hash_fnv1a(content: bytes) -> int:
    """The 64-bit checksum of a meta page's fields."""
    total = 0xCBF29CE484222325
    for byte in content:
        total = (total ^ byte) * 0x100000001B3 & 0xFFFFFFFFFFFFFFFF
    return total
