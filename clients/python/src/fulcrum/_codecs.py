"""Codecs, which convert between the values of an application and bytes."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol, Self, TypeVar

from fulcrum import _json

V = TypeVar("V", default=bytes)
"""The type of the values of a keyspace handle."""


@dataclass(frozen=True)
class Codec[V = bytes]:
    """Converts the values of a keyspace handle, for example `Codec(pickle.dumps, pickle.loads)`."""

    encode: Callable[[V], bytes]
    """Runs before a write is sent. Its exceptions reach the caller."""
    decode: Callable[[bytes], V]
    """Runs when the application first uses `value` or `values` of a result. Its exceptions become `DecodeError`."""


class Model(Protocol):
    """A Pydantic model. Its class serves as a codec."""

    @classmethod
    def model_validate_json(cls, data: bytes, /) -> Self: ...


M = TypeVar("M", bound=Model)


def _encode_bytes(value: str | bytes) -> bytes:
    if isinstance(value, bytes):
        return value
    if isinstance(value, str):
        return value.encode()
    raise TypeError(f"a value must be bytes or str, not {type(value).__name__}; or use `codec=fulcrum.JSON`")


def _encode_text(value: str) -> bytes:
    if not isinstance(value, str):
        raise TypeError(f"a value of the codec TEXT must be str, not {type(value).__name__}")
    return value.encode()


BYTES: Codec[bytes] = Codec(_encode_bytes, bytes)
"""The default. Reads return `bytes`. Writes also accept `str`, and encode it as UTF-8."""
TEXT: Codec[str] = Codec(_encode_text, bytes.decode)
"""`str`, stored as UTF-8."""
JSON: Codec[Any] = Codec(_json.encode, _json.decode)
"""Whatever the module `json` accepts, except NaN, infinities and keys that are no `str`. A counter reads as an `int`.

Decoding rejects a number that a `float` would change, such as `1e400` or `0.10000000000000001`.
"""


def codec_of(codec: Any) -> Codec[Any]:
    """Checks the argument `codec`."""
    if codec is BYTES or codec is TEXT or codec is JSON:
        return codec
    if isinstance(codec, Codec):
        return _checked(codec)
    if isinstance(codec, type) and hasattr(codec, "model_validate_json"):
        return _model_codec(codec)
    raise TypeError(f"a codec is fulcrum.TEXT, fulcrum.JSON, Codec(encode, decode) or a Pydantic model, not {codec!r}")


def _checked(codec: Codec[V]) -> Codec[V]:
    def encode(value: V) -> bytes:
        data = codec.encode(value)
        # Protocol buffers would store `None` as an empty value.
        if not isinstance(data, bytes | str):
            raise TypeError(f"`encode` of a codec must return bytes, not {type(data).__name__}")
        return _encode_bytes(data)

    return Codec(encode, codec.decode)


def _model_codec(model: Any) -> Codec[Any]:
    def encode(value: Any) -> bytes:
        if not isinstance(value, model):
            raise TypeError(f"a value of this handle must be a {model.__name__}, not {type(value).__name__}")
        return _json.encode_model(value)

    return Codec(encode, lambda data: _json.decode_model(model, data))
