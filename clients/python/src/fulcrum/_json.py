"""JSON that keeps the value of every number, or fails. `clients/README.md` defines the rules of all packages."""

import json
import math
import re
from collections import Counter, deque
from collections.abc import Iterator
from decimal import Decimal
from typing import Any, NoReturn

_NUMBER = re.compile(r"-?\d+(\.\d+)?([eE][+-]?\d{1,9})?")
_COLLECTIONS = (list, tuple, set, frozenset, deque)
# Pydantic writes this in place of a secret.
_MASK = '"**********"'


def encode(value: Any) -> bytes:
    text = _ENCODER.encode(value)
    # The encoder turns other keys into strings, which can also collide. It has already rejected cycles.
    for item in _walk(value):
        for name in item if isinstance(item, dict) else ():
            if not isinstance(name, str):
                raise TypeError(f"a key in JSON must be str, not {type(name).__name__}; nothing was sent; convert it")
    return text.encode()


def decode(data: bytes) -> Any:
    text = data.decode()
    decoder = _DECODER if "-0" in text else _DECODER_OF_PLAIN_INTEGERS
    # `decode` searches for white space around the value, which it rarely has.
    if data.strip() == data:
        value, end = decoder.raw_decode(text)
        if end == len(text):
            return value
    return decoder.decode(text)


def encode_model(model: Any) -> bytes:
    """Encodes an instance of a Pydantic model."""
    text = _dump(model)
    for item in _walk(model.model_dump(round_trip=True)):
        if isinstance(item, float) and not math.isfinite(item):
            raise ValueError(f"JSON has no number {item}; nothing was sent; use None or a string")
        if hasattr(item, "get_secret_value") and _MASK in text:
            raise ValueError("Pydantic would store a secret as asterisks; nothing was sent; add a `field_serializer`")
    # Different keys of a dict can have the same name.
    _EXACT_DECODER.decode(text)
    return text.encode()


def decode_model(model_type: Any, data: bytes) -> Any:
    """Decodes an instance of a Pydantic model."""
    stored = _count_numbers(data.decode())
    if all(_survives_any_type(number) for number, _ in stored):
        return model_type.model_validate_json(data)

    # Only the model's encoding shows which numbers it rounds. That needs its own instance, as it consumes iterators.
    encoded = _count_numbers(_dump(model_type.model_validate_json(data)))
    # Positions do not count, because a model can rename, reorder, omit and add fields.
    new = {float(number) for number, _ in encoded - stored}
    for number, _ in stored - encoded:
        if float(number) in new:
            raise ValueError(f"{model_type.__name__} would round the number {number!s:.40}")
    return model_type.model_validate_json(data)


def _survives_any_type(number: Decimal) -> bool:
    if number.is_zero():
        return not number.is_signed()
    return abs(float(number)) < 2**53 and Decimal(repr(float(number))) == number


def _dump(model: Any) -> str:
    # Validation expects the aliases of fields, and no computed fields.
    text: str = model.model_dump_json(by_alias=True, round_trip=True)
    return text


def _count_numbers(text: str) -> Counter[tuple[Decimal, bool]]:
    """Counts numbers with their signs, which tell -0 from 0. Strings count, because Pydantic writes a `Decimal` so."""
    items = _walk(_EXACT_DECODER.decode(text))
    numbers = [Decimal(one) for one in items if isinstance(one, Decimal) or _is_number_in_string(one)]
    return Counter((number, number.is_signed()) for number in numbers)


def _is_number_in_string(item: object) -> bool:
    return isinstance(item, str) and _NUMBER.fullmatch(item) is not None


def _walk(value: Any) -> Iterator[Any]:
    """Yields a value without cycles, and all values in it."""
    pending = [value]
    while pending:
        item = pending.pop()
        yield item
        if isinstance(item, dict):
            pending.extend(item.values())
        elif isinstance(item, _COLLECTIONS):
            pending.extend(item)


def _parse_float(text: str) -> float:
    number = float(text)
    if repr(number) != text and Decimal(repr(number)) != Decimal(text):
        raise ValueError(f"a float would change the number {text:.40} to {number}")
    return number


def _parse_int(text: str) -> int | float:
    return -0.0 if text == "-0" else int(text)


def _reject_constant(text: str) -> NoReturn:
    raise ValueError(f"JSON has no number {text}")


def _parse_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    members = dict(pairs)
    if len(members) < len(pairs):
        ((name, _),) = Counter(name for name, _ in pairs).most_common(1)
        raise ValueError(f"an object has the name {name!r:.40} twice")
    return members


_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))
_DECODER = json.JSONDecoder(
    parse_float=_parse_float, parse_int=_parse_int, parse_constant=_reject_constant, object_pairs_hook=_parse_object
)
# Only -0 needs `_parse_int`, which costs a call for each integer.
_DECODER_OF_PLAIN_INTEGERS = json.JSONDecoder(
    parse_float=_parse_float, parse_constant=_reject_constant, object_pairs_hook=_parse_object
)
_EXACT_DECODER = json.JSONDecoder(
    parse_float=Decimal, parse_int=Decimal, parse_constant=_reject_constant, object_pairs_hook=_parse_object
)
