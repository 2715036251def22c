"""Scans, and the paging of any range."""

from collections.abc import AsyncGenerator, Callable, Iterable
from typing import Any, Self

from fulcrum import _wire as wire
from fulcrum._access import Access
from fulcrum._core import Retries
from fulcrum._history import History
from fulcrum._own_snapshot import OwnSnapshot
from fulcrum._results import Batch, Row, rows_of
from fulcrum._runtime import Closing, now, on_loop
from fulcrum._scanned import Span, span_of, through
from fulcrum._scope import current_scope
from fulcrum.v1 import kv_pb2 as kv, types_pb2 as pb

RangeRequest = kv.ScanRequest | kv.DeleteRangeRequest


class Scan[V = bytes]:
    """The rows of a range. Each iteration reads them again, and resumes after failures."""

    def __init__(self, begin: Callable[[], Cursor]) -> None:
        self._begin = begin
        begin()  # Checks the options.

    async def __aiter__(self) -> AsyncGenerator[Row[V]]:
        with self._begin() as cursor:
            async for page in cursor.rows_by_page():
                for row in cursor.rows(page):
                    yield row

    async def pages(self) -> AsyncGenerator[Batch[Row[V]]]:
        """Yields lists of rows with their receipts. A page can be empty. Raises the errors of `Keyspace.scan`."""
        with self._begin() as cursor:
            async for page in cursor.pages():
                yield cursor.take_page(page)


class Cursor:
    """One pass over a range. It tells an enclosing transaction how much of the range the application has received.

    The end of its `with` block releases the snapshot of a pass that has failed or was abandoned.
    """

    def __init__(self, access: Access, prefix: bytes, options: wire.ScanOptions) -> None:
        read = access.read_options(options, wire.ScanOptions.__optional_keys__)
        start, end, reverse, self._limit = wire.bounds(prefix, options)
        self._request = kv.ScanRequest(keyspace=access.name, prefix=prefix, start=start, end=end, options=read)
        self._request.limit = self._limit or 0
        self._request.reverse = reverse
        self._request.keys_only = wire.flag("keys_only", options.get("keys_only", False))
        self._access = access
        self._timeout = options.get("timeout")
        self._span = span_of(prefix, start, end)
        self._snapshot = OwnSnapshot(access.core)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._snapshot.end()

    async def count(self) -> int:
        self._request.count_only = True
        self._note(self._span)
        with self:
            return sum([page.count async for page in self._responses()])

    async def pages(self) -> AsyncGenerator[Batch[Row[Any]]]:
        async for page in self._responses():
            yield Batch(rows_of(page, self._access.codec), page.receipts)
        self._note_end()

    async def rows_by_page(self) -> AsyncGenerator[Iterable[Row[Any]]]:
        """Like `pages`, but faster, and without receipts."""
        async for page in self._responses():
            yield rows_of(page, self._access.codec)
        self._note_end()

    def rows[V](self, page: Iterable[Row[V]]) -> Iterable[Row[V]]:
        """Notes each row when the application takes it, because it may not take the next one."""
        rows = self._snapshot.keep_during(page) if self._snapshot.token else page
        return map(self._note_through, rows) if current_scope() else rows

    def take_page[V](self, page: Batch[Row[V]]) -> Batch[Row[V]]:
        if page:
            self._note_through(page[-1])
        return page

    def _note_through[V](self, row: Row[V]) -> Row[V]:
        self._note(through(self._span, row.key, self._request.reverse))
        return row

    def _note_end(self) -> None:
        if not self._is_at_limit():
            self._note(self._span)

    def _note(self, span: Span) -> None:
        if scope := current_scope():
            scope.plain_reads.ranges[self] = self._access.name, span

    def _is_at_limit(self) -> bool:
        return self._limit is not None and not self._request.limit

    async def _responses(self) -> AsyncGenerator[kv.ScanPage]:
        if self._is_at_limit():
            return
        # Most scans have one page, for which the pipeline is cheaper than a stream.
        access = self._access
        history = History()
        retries = Retries(access.core.deadline(self._timeout), None, access.session, history)
        page = await access.core.call(wire.SCAN, self._request, retries)
        access.session.observe(page.receipts)
        if not self._advance(page):
            yield page
            return

        # The application can pause for any time, and a router of 0.2.0 keeps the cut only for an open stream.
        held_back = [page] if not page.snapshot and _may_have_cut(page) else []
        if not held_back:
            yield page
        await on_loop()
        async for page in stream_pages(access, wire.SCAN, self._request, self._timeout, history):
            has_more = self._advance(page)
            if held_back:
                yield held_back.pop()
            yield page
            await on_loop()
            if not has_more:
                return

    def _advance(self, page: kv.ScanPage) -> bool:
        """Makes the request ask for the rows after a page. Returns false if the scan has ended."""
        self._access.session.forget_contexts(row.key for row in page.rows)
        self._request.resume_token = page.resume_token
        if self._limit:
            self._request.limit -= page.count

        self._snapshot.observe(page.snapshot)
        if page.resume_token and not self._is_at_limit():
            self._snapshot.keep_if_due()
            return True
        self._snapshot.end()
        return False


def _may_have_cut(page: kv.ScanPage) -> bool:
    """Routers give this basis to each receipt of a cut. Other reads can have it too."""
    return any(receipt.whole and receipt.basis == pb.STALENESS_BASIS_CONFIRMING_ROUND for receipt in page.receipts)


async def stream_pages[Page: (kv.ScanPage, kv.DeleteRangeProgress)](
    access: Access, method: wire.Method[Page], request: RangeRequest, timeout: wire.Seconds, history: History
) -> AsyncGenerator[Page]:
    """Yields the pages of a range, and resumes after failures. The timeout applies to each page."""
    # A range delete is a write, and is always safe to repeat.
    may_repeat = True if isinstance(request, kv.DeleteRangeRequest) else None
    history.begun = now()
    retries = Retries(access.core.deadline(timeout), may_repeat, access.session, history)

    async with Closing(access.core.stream(method, request, retries)) as pages:
        async for page in pages:
            access.session.observe(page.receipts)
            yield page
            if not page.resume_token:
                return
            request.resume_token = page.resume_token
            history.begun = now()
            retries.restart(access.core.deadline(timeout))
