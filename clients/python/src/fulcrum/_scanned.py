"""What the scans of one attempt have found. A scan asks only for keys that no earlier scan has covered."""

import contextlib

from fulcrum._keys import decode_key, encode_key, shown
from fulcrum.errors import InvalidError
from fulcrum.v1 import transactions_pb2 as txn

Span = tuple[bytes, bytes]
"""The first key of a range, and the first key after it."""
# Stands for an open end. It lies above all keys and their successors.
NO_END = b"\xff" * 4098
LIMIT_MAX = 2**32 - 1


def _overlap(one: Span, other: Span) -> Span:
    return max(one[0], other[0]), min(one[1], other[1])


def contains(span: Span, key: bytes) -> bool:
    return span[0] <= key < span[1]


def span_of(prefix: bytes, start: bytes, end: bytes) -> Span:
    stem = prefix.rstrip(b"\xff")
    after_prefix = stem[:-1] + bytes([stem[-1] + 1]) if stem else NO_END
    return _overlap((prefix, after_prefix), (start, end or NO_END))


def check_bounds(prefix: bytes, start: bytes, end: bytes) -> None:
    """Rejects the bounds that a router would reject. The end can lie just after the prefix."""
    open_ends = [b"", span_of(prefix, b"", b"")[1]]
    if end:
        with contextlib.suppress(InvalidError, TypeError):
            *parts, last = decode_key(prefix)
            open_ends.append(encode_key((*parts, last + 1)))

    for bound in start, b"" if end in open_ends else end:
        if bound and not bound.startswith(prefix):
            outside = f"the bound {shown(bound)} lies outside the prefix {shown(prefix)}"
            raise InvalidError(f"{outside}; nothing was read; pass a whole key that begins with the prefix")
    if end and start > end:
        reason = f"the start {shown(start)} is greater than the end {shown(end)}"
        raise InvalidError(f"{reason}; nothing was read; the start is the lower bound, also in reverse")


def through(span: Span, last: bytes, reverse: bool) -> Span:
    """The part of a range that a scan has covered when it returns the key `last`."""
    return (last, span[1]) if reverse else (span[0], last + b"\0")


class ScannedRows:
    """The stored rows of one keyspace."""

    def __init__(self) -> None:
        self.rows: dict[bytes, txn.RangeRows.Row] = {}
        self.unread: list[Span] = [(b"", NO_END)]
        """The keys that no scan has covered, in ascending order."""

    def cover(self, key: bytes) -> bool:
        return not any(contains(part, key) for part in self.unread)


class RangeScan:
    """Reads the unread parts of one range, in its direction."""

    def __init__(self, scanned: ScannedRows, read: txn.RangeRead) -> None:
        self.scanned = scanned
        self.read = read
        self.span = span_of(read.prefix, read.start, read.end)

        # Unusual bounds always reach the servers, which can reject them.
        is_usual = all(bound.startswith(read.prefix) for bound in (read.start, read.end) if bound)
        self.unread = self._first_unread() if is_usual and self.span[0] < self.span[1] else self.span
        """The next part to read, if any."""

    def _first_unread(self) -> Span | None:
        parts = (_overlap(part, self.span) for part in self.scanned.unread[:: -1 if self.read.reverse else 1])
        return next((part for part in parts if part[0] < part[1]), None)

    def known(self) -> Span:
        """The part of the range that precedes `unread`."""
        if not self.unread:
            return self.span
        return (self.unread[1], self.span[1]) if self.read.reverse else (self.span[0], self.unread[0])

    def request(self, part: Span, limit: int) -> txn.RangeRead:
        request = txn.RangeRead()
        request.CopyFrom(self.read)
        request.limit = min(limit, LIMIT_MAX)
        if part[0] != self.span[0]:
            request.start = part[0]
        if part[1] != self.span[1]:
            request.end = part[1]
        return request

    def add(self, part: Span, limit: int, found: txn.RangeRows) -> None:
        """Records the response to `request`. A full page covers the part only up to its last key."""
        is_full = limit and len(found.rows) == limit
        start, end = through(part, found.rows[-1].key, self.read.reverse) if is_full else part

        for row in found.rows:
            self.scanned.rows.setdefault(row.key, row)
        if start < end:
            rest = (_overlap(old, side) for old in self.scanned.unread for side in ((b"", start), (end, NO_END)))
            self.scanned.unread = [part for part in rest if part[0] < part[1]]
        self.unread = self._first_unread()
