"""What the scans of one attempt have found. A scan asks only for keys that no earlier scan has covered."""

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


class ScannedRows:
    """The stored rows of one keyspace."""

    def __init__(self) -> None:
        self.rows: dict[bytes, txn.RangeRows.Row] = {}
        self.unread: list[Span] = [(b"", NO_END)]
        """The keys that no scan has covered, in ascending order."""


class RangeScan:
    """Reads the unread parts of one range, in its direction."""

    def __init__(self, scanned: ScannedRows, read: txn.RangeRead) -> None:
        self.scanned = scanned
        self.read = read
        stem = read.prefix.rstrip(b"\xff")
        after_prefix = stem[:-1] + bytes([stem[-1] + 1]) if stem else NO_END
        self.span = _overlap((read.prefix, after_prefix), (read.start, read.end or NO_END))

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
        start, end = part
        if limit and len(found.rows) == limit:
            last = found.rows[-1].key
            start, end = (last, end) if self.read.reverse else (start, last + b"\0")

        for row in found.rows:
            self.scanned.rows.setdefault(row.key, row)
        if start < end:
            rest = (_overlap(old, side) for old in self.scanned.unread for side in ((b"", start), (end, NO_END)))
            self.scanned.unread = [part for part in rest if part[0] < part[1]]
        self.unread = self._first_unread()
