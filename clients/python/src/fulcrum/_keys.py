"""Keys, and the encoding of tuple keys that all packages share. `clients/README.md` defines it."""

import contextlib
import math
import re
import struct
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID

from fulcrum.errors import InvalidError

# The default of a parameter for which `None` is a mistake or a value.
OMITTED: Any = ...


class Float(float):
    """A float in a tuple key. All floats sort after all integers, so scores of 10 and 9.5 must both be a `Float`."""

    __slots__ = ()
    __str__ = float.__repr__

    def __repr__(self) -> str:
        return f"Float({self})"


PlainPart = str | bytes | int | Float | bool | UUID | datetime


@dataclass(frozen=True, repr=False)
class Partition:
    """The partition key in a tuple key. `partition` creates it."""

    value: PlainPart

    def __repr__(self) -> str:
        return f"partition({self.value!r})"


Part = PlainPart | Partition
Key = str | bytes | tuple[Part, ...]
"""A key, prefix or bound: a tuple, bytes, or text that is encoded as UTF-8."""

_INTEGER_OFFSET = _SIGN = 1 << 63
_ALL_BITS = (1 << 64) - 1
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)
_TIME_RANGE = range(-62_135_596_800_000_000, 253_402_300_800_000_000)
_ESCAPES = {b"\x00": b"\x01\x01", b"\x01": b"\x01\x02", b"{": b"|\x01", b"|": b"|\x02", b"}": b"|\x03"}
_UNESCAPES = {escaped: byte for byte, escaped in _ESCAPES.items()}
_SPECIAL = re.compile(rb"[\x00\x01{|}]")
_ESCAPED = re.compile(rb"\x01[\x01\x02]|\|[\x01-\x03]")
_PART = re.compile(rb"(\{?)(?:([\x02\x03])([^\x00]*)\x00|([\x04-\x08])([0-9a-f]{2,32}))\}?")
# Most keys have only integers, and ASCII text without escapes.
_PLAIN_PART = re.compile(r"\x03([^\x00\x01{|}]*)\x00|\x04([0-9a-f]{16})|(.+)", re.DOTALL)


def partition(value: PlainPart) -> Partition:
    """Marks one part of a tuple key as its partition key. Keys with the same partition key stay in one group.

    Raises nothing. A call that gets the key checks it.
    """
    return Partition(value)


def encode_key(key: Key) -> bytes:
    """Returns the bytes under which the cluster stores a key.

    Raises `TypeError` for a part that is no `str`, `bytes`, `int`, `Float`, `bool`, `UUID` or `datetime`. Raises
    `InvalidError` for an integer beyond 64 bits, NaN, a time without a zone, and a second partition key.
    """
    if isinstance(key, bytes):
        return key
    if isinstance(key, str):
        return key.encode()
    if not isinstance(key, tuple):
        raise TypeError(f"a key must be str, bytes or a tuple such as ('user', 7), not {type(key).__name__}")

    # Most keys have only integers, and text without escapes. Encoding one is much of the time of a mirror's read.
    plain = ""
    for part in key:
        if type(part) is str and part.isprintable():
            plain += f"\x03{part}\x00"
        elif type(part) is int and -_INTEGER_OFFSET <= part < _INTEGER_OFFSET:
            plain += f"\x04{(part + _INTEGER_OFFSET).to_bytes(8).hex()}"
        else:
            break
    else:
        if not ("{" in plain or "|" in plain or "}" in plain):
            return plain.encode()

    encoded = b"".join([b"{%b}" % _encode(p.value) if isinstance(p, Partition) else _encode(p) for p in key])
    if encoded.count(b"{") > 1:
        raise InvalidError(f"the key {key!r} has several partition keys; nothing was sent; mark only one part")
    return encoded


def _encode(part: object) -> bytes:
    if isinstance(part, str):
        return b"\x03%b\x00" % _SPECIAL.sub(_escape, part.encode())
    if isinstance(part, bytes):
        return b"\x02%b\x00" % _SPECIAL.sub(_escape, part)
    # A `bool` is also an `int`.
    if isinstance(part, bool):
        return b"\x06%02x" % part
    if isinstance(part, Float):
        return b"\x05%016x" % _ordered_bits(part)
    if isinstance(part, UUID):
        return b"\x07%032x" % part.int
    if isinstance(part, datetime):
        return b"\x08%016x" % (_microseconds(part) + _INTEGER_OFFSET)
    if not isinstance(part, int):
        kinds = "str, bytes, int, fulcrum.Float, bool, UUID or datetime"
        raise TypeError(f"a part of a key must be {kinds}, not {type(part).__name__}")
    if not -_INTEGER_OFFSET <= part < _INTEGER_OFFSET:
        raise InvalidError(f"{part} in a key is not a signed 64-bit integer; nothing was sent; use text or bytes")
    return b"\x04%016x" % (part + _INTEGER_OFFSET)


def _ordered_bits(number: float) -> int:
    """The bits of a negative float grow with its magnitude, so all of them are flipped. -0 counts as 0."""
    if math.isnan(number):
        raise InvalidError("NaN in a key has no order; nothing was sent; use a number")
    return int.from_bytes(struct.pack(">d", number or 0.0)) ^ (_ALL_BITS if number < 0 else _SIGN)


def _microseconds(time: datetime) -> int:
    if time.utcoffset() is None:
        raise InvalidError(f"{time} in a key has no zone; nothing was sent; set `tzinfo`, as in datetime.now(UTC)")
    microseconds = (time - _EPOCH) // _MICROSECOND
    if microseconds not in _TIME_RANGE:
        raise InvalidError(f"{time} in a key is out of range; nothing was sent; use the years 1 to 9999 of UTC")
    return microseconds


def _escape(found: re.Match[bytes]) -> bytes:
    return _ESCAPES[found[0]]


def decode_key(key: bytes) -> tuple[Any, ...]:
    """Returns the parts of a tuple key, with times in UTC. Raises `InvalidError` for any other key."""
    if key.isascii() and (plain := _decode_plain(key.decode())):
        return plain

    # Each tuple has one encoding, so encoding the parts again finds every malformed key.
    with contextlib.suppress(ValueError, OverflowError, InvalidError):
        parts = tuple(_decode(*found) for found in _PART.findall(key))
        if parts and encode_key(parts) == key:
            return parts
    raise InvalidError(f"{key!r} is not a tuple key; use `key` instead of `parts`")


def _decode_plain(key: str) -> tuple[str | int, ...]:
    """Returns no parts unless all are plain."""
    parts: list[str | int] = []
    for text, digits, other in _PLAIN_PART.findall(key):
        if other:
            return ()
        parts.append(int(digits, 16) - _INTEGER_OFFSET if digits else text)
    return tuple(parts)


def _decode(brace: bytes, kind: bytes, escaped: bytes, tag: bytes, digits: bytes) -> Part:
    data = _ESCAPED.sub(lambda found: _UNESCAPES[found[0]], escaped)
    value: PlainPart = data
    if digits:
        value = _decode_digits(tag, int(digits, 16))
    elif kind == b"\x03":
        value = data.decode()
    return Partition(value) if brace else value


def _decode_digits(tag: bytes, number: int) -> PlainPart:
    match tag:
        case b"\x04":
            return number - _INTEGER_OFFSET
        case b"\x05":
            bits = number ^ (_SIGN if number & _SIGN else _ALL_BITS)
            return Float(struct.unpack(">d", bits.to_bytes(8))[0])
        case b"\x06":
            return bool(number)
        case b"\x07":
            return UUID(int=number)
        case _:
            return _EPOCH + (number - _INTEGER_OFFSET) * _MICROSECOND


def encode_keys(keys: Iterable[Key]) -> list[bytes]:
    """One key in place of a list would act on its characters or parts."""
    if isinstance(keys, (str, bytes, tuple)):
        raise TypeError(f"expected a list of keys, but a {type(keys).__name__} is one key; write [{keys!r}]")
    return [key if type(key) is bytes else key.encode() if type(key) is str else encode_key(key) for key in keys]


def shown(key: bytes) -> str:
    """A key for a message."""
    with contextlib.suppress(InvalidError):
        return repr(decode_key(key))
    return repr(key)
