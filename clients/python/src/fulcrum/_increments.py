"""The increments that a transaction buffers."""

from fulcrum import _wire as wire
from fulcrum._keys import shown
from fulcrum._reader import Place
from fulcrum.errors import InvalidError
from fulcrum.v1 import types_pb2 as pb


def is_bounded(write: pb.Write) -> bool:
    return write.increment.HasField("at_least") or write.increment.HasField("at_most")


def combine_increments(first: pb.Write.Increment, second: pb.Write.Increment) -> pb.Write.Increment:
    """Returns one increment with the effect of both. Its bounds hold only if the bounds of both would."""
    steps = (first, second.by), (second, 0)
    # Every counter meets a bound beyond 64 bits.
    lower = [max(step.at_least + later, -(2**63)) for step, later in steps if step.HasField("at_least")]
    upper = [min(step.at_most + later, 2**63 - 1) for step, later in steps if step.HasField("at_most")]
    return pb.Write.Increment(
        by=first.by + second.by,
        ttl_ms=first.ttl_ms,
        at_least=max(lower, default=None),
        at_most=min(upper, default=None),
    )


def apply_increment(place: Place, counter: bytes, increment: pb.Write.Increment) -> bytes:
    """Applies an increment like a group does."""
    keyspace, key = place
    if not counter.removeprefix(b"-").isdigit():
        raise InvalidError(f"the value of {shown(key)} is not a counter; nothing was applied", code="NOT_INCREMENTED")

    total = int(counter) + increment.by
    is_below = increment.HasField("at_least") and total < increment.at_least
    is_above = increment.HasField("at_most") and total > increment.at_most
    if is_below or is_above:
        raise wire.condition_failed(keyspace, key, 0)
    return b"%d" % total
