"""The increments that a transaction buffers."""

from fulcrum import _wire as wire
from fulcrum._keys import shown
from fulcrum._reader import Place
from fulcrum.errors import InvalidError
from fulcrum.v1 import types_pb2 as pb


def combine_increments(first: pb.Write.Increment, second: pb.Write.Increment) -> pb.Write.Increment:
    """Returns one increment with the effect of both. Its bound holds only if both bounds would."""
    bounds = []
    if first.HasField("at_least"):
        bounds.append(first.at_least + second.by)
    if second.HasField("at_least"):
        bounds.append(second.at_least)
    return pb.Write.Increment(by=first.by + second.by, ttl_ms=first.ttl_ms, at_least=max(bounds, default=None))


def apply_increment(place: Place, counter: bytes, increment: pb.Write.Increment) -> bytes:
    """Applies an increment like a group does."""
    keyspace, key = place
    if not counter.removeprefix(b"-").isdigit():
        raise InvalidError(f"the value of {shown(key)} is not a counter; nothing was applied", code="NOT_INCREMENTED")
    if increment.HasField("at_least") and int(counter) + increment.by < increment.at_least:
        raise wire.condition_failed(keyspace, key, 0)
    return b"%d" % (int(counter) + increment.by)
