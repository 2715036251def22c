"""Codecs, which convert between the values of an application and bytes."""

import json
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Generic, Protocol, Self

from typing_extensions import TypeVar

V = TypeVar("V", default=bytes)
"""The type of the values of a keyspace handle."""


@dataclass(frozen=True)
class Codec(Generic[V]):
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


def _encode_json(value: Any) -> bytes:
    return _JSON_ENCODER.encode(value).encode()


_JSON_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))

BYTES: Codec[bytes] = Codec(_encode_bytes, bytes)
"""The default. Reads return `bytes`. Writes also accept `str`, and encode it as UTF-8."""
TEXT: Codec[str] = Codec(_encode_text, bytes.decode)
"""`str`, stored as UTF-8."""
JSON: Codec[Any] = Codec(_encode_json, json.loads)
"""Whatever the module `json` accepts, except NaN and infinity. A counter reads as an `int`."""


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
        # Validation expects the aliases of fields, and no computed fields.
        return _encode_text(value.model_dump_json(by_alias=True, round_trip=True))

    return Codec(encode, model.model_validate_json)
