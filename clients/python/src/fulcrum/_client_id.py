"""The client id, which numbers writes and transactions."""

import math

from fulcrum._runtime import now
from fulcrum.v1 import kv_pb2 as kv, types_pb2 as pb

# Groups accept a client id for at least 30 minutes.
RENEW_ID_AFTER = 60.0
# The client changes a connection in the last quarter of its time, at most this many seconds before it retires.
CHANGE_AHEAD = 5.0


class ClientId:
    """A client id and its sequence numbers. Groups keep the outcomes of all writes from the lowest unfinished one.

    Threads share an id without a lock, like a `Session`. No call stands between reading a number and taking it.
    """

    def __init__(self, issued: kv.OpenSessionResponse) -> None:
        self.client = issued.client
        self._issued_at_ms = issued.issued_at_ms
        self._received_at = now()
        self.renew_at = self._received_at + RENEW_ID_AFTER

        self.is_router_ready = not issued.not_ready
        retires_in = issued.retires_in_ms / 1000 or math.inf
        self.change_at = self._received_at + retires_in - min(retires_in / 4, CHANGE_AHEAD)
        """When to replace the connection that fetched this id."""

        self._last_sequence = 0
        self._low_water = 0
        self.unfinished: set[int] = set()

    def begin_write(self, key: pb.IdempotencyKey) -> int:
        """Fills `key` and returns its number. The number holds back the low-water mark while it is `unfinished`."""
        sequence = self._last_sequence = self._last_sequence + 1
        self.unfinished.add(sequence)
        # Under a debugger, another thread can pass the number before it is in the set.
        low_water = min(self._low_water, sequence)
        while low_water not in self.unfinished:
            low_water += 1
        self._low_water = low_water

        key.sequence = sequence
        key.client = self.client
        key.issued_at_ms = self._issued_at_ms
        key.low_water = low_water
        key.tracked = True
        return sequence

    def begin_transaction(self) -> pb.TransactionId:
        sequence = self._last_sequence = self._last_sequence + 1
        return pb.TransactionId(begun_at_ms=self.time_ms(), client=self.client, sequence=sequence)

    def time_ms(self) -> int:
        """An estimate of the cluster's time. It does not depend on the wall clock of this machine."""
        return self._issued_at_ms + int((now() - self._received_at) * 1000)
