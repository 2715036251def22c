"""Keys, and the encoding of tuple keys that all packages share. `clients/README.md` defines it."""

import contextlib
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from fulcrum.errors import InvalidError

# The default of a parameter for which `None` is a mistake or a value.
OMITTED: Any = ...


@dataclass(frozen=True, repr=False)
class Partition:
    """The partition key in a tuple key. `partition` creates it."""

    value: str | bytes | int

    def __repr__(self) -> str:
        return f"partition({self.value!r})"


Part = str | bytes | int | Partition
Key = str | bytes | tuple[Part, ...]
"""A key, prefix or bound: a tuple, bytes, or text that is encoded as UTF-8."""

_INTEGER_OFFSET = 1 << 63
_ESCAPES = {b"\x00": b"\x01\x01", b"\x01": b"\x01\x02", b"{": b"|\x01", b"|": b"|\x02", b"}": b"|\x03"}
_UNESCAPES = {escaped: byte for byte, escaped in _ESCAPES.items()}
_SPECIAL = re.compile(rb"[\x00\x01{|}]")
_ESCAPED = re.compile(rb"\x01[\x01\x02]|\|[\x01-\x03]")
_PART = re.compile(rb"(\{?)(?:([\x02\x03])([^\x00]*)\x00|\x04([0-9a-f]{16}))\}?")
# Most keys have only integers, and ASCII text without escapes.
_PLAIN_PART = re.compile(r"\x03([^\x00\x01{|}]*)\x00|\x04([0-9a-f]{16})|(.+)", re.DOTALL)


def partition(value: str | bytes | int) -> Partition:
    """Marks one part of a tuple key as its partition key. Keys with the same partition key stay in one group.

    Raises nothing. A call that gets the key checks it.
    """
    return Partition(value)


def encode_key(key: Key) -> bytes:
    """Returns the bytes under which the cluster stores a key.

    Raises `TypeError` for a part that is no `str`, `bytes` or `int`. Raises `InvalidError` for an integer beyond 64
    bits, and for a second partition key.
    """
    if isinstance(key, bytes):
        return key
    if isinstance(key, str):
        return key.encode()
    if not isinstance(key, tuple):
        raise TypeError(f"a key must be str, bytes or a tuple such as ('user', 7), not {type(key).__name__}")

    encoded = b"".join([b"{%b}" % _encode(p.value) if isinstance(p, Partition) else _encode(p) for p in key])
    if encoded.count(b"{") > 1:
        raise InvalidError(f"the key {key!r} has several partition keys; nothing was sent; mark only one part")
    return encoded


def _encode(part: object) -> bytes:
    if isinstance(part, str):
        return b"\x03%b\x00" % _SPECIAL.sub(_escape, part.encode())
    if isinstance(part, bytes):
        return b"\x02%b\x00" % _SPECIAL.sub(_escape, part)
    if isinstance(part, bool) or not isinstance(part, int):
        raise TypeError(f"a part of a key must be str, bytes or int, not {type(part).__name__}")
    if not -_INTEGER_OFFSET <= part < _INTEGER_OFFSET:
        raise InvalidError(f"{part} in a key is not a signed 64-bit integer; nothing was sent; use text or bytes")
    return b"\x04%016x" % (part + _INTEGER_OFFSET)


def _escape(found: re.Match[bytes]) -> bytes:
    return _ESCAPES[found[0]]


def decode_key(key: bytes) -> tuple[Any, ...]:
    """Returns the parts of a tuple key. Raises `InvalidError` for any other key."""
    if key.isascii() and (plain := _decode_plain(key.decode())):
        return plain

    # Each tuple has one encoding, so encoding the parts again finds every malformed key.
    with contextlib.suppress(UnicodeDecodeError, InvalidError):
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


def _decode(brace: bytes, kind: bytes, escaped: bytes, digits: bytes) -> Part:
    data = _ESCAPED.sub(lambda found: _UNESCAPES[found[0]], escaped)
    value: str | bytes | int = data
    if digits:
        value = int(digits, 16) - _INTEGER_OFFSET
    elif kind == b"\x03":
        value = data.decode()
    return Partition(value) if brace else value


def encode_keys(keys: Iterable[Key]) -> list[bytes]:
    """One key in place of a list would act on its characters or parts."""
    if isinstance(keys, str | bytes | tuple):
        raise TypeError(f"expected a list of keys, but a {type(keys).__name__} is one key; write [{keys!r}]")
    return [key if type(key) is bytes else encode_key(key) for key in keys]


def shown(key: bytes) -> str:
    """A key for a message."""
    with contextlib.suppress(InvalidError):
        return repr(decode_key(key))
    return repr(key)
