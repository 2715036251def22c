"""Tuple keys, codecs, expiries, sessions, and the rejection of wrong arguments."""

import base64
import contextlib
import datetime
import decimal
import inspect
import itertools
import json
import math
import uuid
from pathlib import Path
from typing import Any, assert_type

import pydantic
import pytest
from support import done, transact

import fulcrum
from fulcrum import InvalidError, _pipeline, partition
from fulcrum._codecs import codec_of
from fulcrum._large import LargeValues
from fulcrum.v1 import types_pb2

VECTORS = json.loads((Path(__file__).parents[2] / "keys.json").read_text(encoding="utf-8"))
VALUES = json.loads((Path(__file__).parents[2] / "values.json").read_text(encoding="utf-8"))


class User(pydantic.BaseModel):
    name: str = pydantic.Field(alias="Name")


ALICE = User(Name="alice")


def part(written: dict[str, Any]) -> Any:
    ((kind, value),) = written.items()
    readers: Any = {"bytes": bytes.fromhex, "text": str, "int": int, "partition": lambda one: partition(part(one))}
    readers |= {"float": fulcrum.Float, "bool": bool, "uuid": uuid.UUID, "time": datetime.datetime.fromisoformat}
    return readers[kind](value)


def test_each_key_with_parts_is_the_encoding_of_them() -> None:
    number = b"\x04800000000000000a"
    pieces = [b"\x03a\x00", number, number.upper(), *(bytes([byte]) for byte in b"\x00\x01\x03{|}\n\xff")]
    tuples = 0
    for key in map(b"".join, itertools.product([b"", *pieces], repeat=4)):
        with contextlib.suppress(InvalidError):
            assert fulcrum.encode_key(fulcrum.decode_key(key)) == key
            tuples += 1
    assert tuples > 100


def test_json_allows_white_space_around_one_value() -> None:
    assert [fulcrum.JSON.decode(text) for text in (b"[1]", b" [1]", b"[1]\r\n")] == [[1]] * 3
    for text in b"", b"[1] 2", b"[1]\x0b", b"[1]\xc2\xa0":
        pytest.raises(ValueError, fulcrum.JSON.decode, text)


def test_tuple_keys_match_the_shared_vectors() -> None:
    keys = [tuple(map(part, vector["parts"])) for vector in VECTORS["ascending"]]
    encoded = [fulcrum.encode_key(key) for key in keys]
    assert [key.hex() for key in encoded] == [vector["hex"] for vector in VECTORS["ascending"]]
    assert encoded == sorted(encoded) and repr([fulcrum.decode_key(key) for key in encoded]) == repr(keys)
    for other in VECTORS["not_tuples"]:
        pytest.raises(InvalidError, fulcrum.decode_key, bytes.fromhex(other))


def test_equal_values_give_one_key() -> None:
    times = map(datetime.datetime.fromisoformat, ("2027-01-01T01:00+02:00", "2026-12-31T23:00Z"))
    for first, second in (fulcrum.Float(-0.0), fulcrum.Float(0)), times:
        assert fulcrum.encode_key((first,)) == fulcrum.encode_key((second,))


async def test_a_timedelta_counts_as_its_seconds(connect: Any, shared: fulcrum.Keyspace, prefix: str) -> None:
    minute = datetime.timedelta(minutes=1)
    db = await connect(timeout=minute)
    keys = db.keyspace(shared.name)
    await done(keys.put(prefix + "seconds", "", ttl=86_460))
    await done(keys.put(prefix + "timedelta", "", ttl=minute, timeout=minute))
    assert await done(keys.touch(prefix + "timedelta", datetime.timedelta(days=1) + minute))
    first, second = (row.expires_at_ms or 0 for row in shared.scan(prefix))
    assert abs(second - first) < 30_000

    await done(keys.get(prefix, max_stale=minute, accept=[2 * minute], within=minute))
    with shared.lock(prefix, ttl=minute, timeout=minute) as lock, shared.watch(prefix + "none") as watch:
        assert not lock.wait_lost(-minute) and watch.poll(minute / 60_000) is None
    with shared.mirror(prefix, max_stale=minute, if_unreachable=2 * minute, timeout=minute) as mirror:
        assert mirror.get(prefix + "seconds", timeout=minute)


async def test_each_key_of_a_batch_has_its_own_condition(connect: Any, shared: fulcrum.Keyspace, prefix: str) -> None:
    keys = (await connect()).keyspace(shared.name)
    a, b, c, d = ((prefix, name) for name in "abcd")
    old, other = await done(keys.put_many({a: "old", b: "old"}))
    conditions = {c: {"if_absent": True}, b: {"if_absent": True}, a: {"if_version": old}}
    with pytest.raises(fulcrum.BatchError) as raised:
        await done(keys.put_many(dict.fromkeys((a, b, c, d), "new"), conditions=conditions))

    ((key, error),) = raised.value.errors.items()
    assert isinstance(error, fulcrum.ConditionFailedError) and not raised.value.nothing_applied
    assert (key, error.current_version) == (fulcrum.encode_key(b), other)
    assert [row.value for row in shared.scan((prefix,))] == [b"new", b"old", b"new", b"new"]


def rewrite(codec: Any, stored: str) -> str | None:
    """Decodes and encodes again. Returns `None` if the codec rejects the value."""
    try:
        return codec_of(codec).encode(codec_of(codec).decode(stored.encode())).decode()
    except ValueError, ArithmeticError:
        return None


def test_json_matches_the_shared_vectors() -> None:
    class Doubles(pydantic.BaseModel):
        n: list[float]

    def nest(text: str) -> str:
        return f'{{"n":[{text}]}}'

    for spellings in VALUES["kept"]:
        for stored in spellings:
            expected = [nest(spelling) for spelling in spellings]
            assert rewrite(fulcrum.JSON, nest(stored)) in expected
            # Pydantic reads -0 as the integer 0.
            assert rewrite(Doubles, nest(stored)) in ([None] if stored == "-0" else expected)
    for vector in VALUES["limited"]:
        for stored in vector["json"], nest(vector["json"]):
            assert rewrite(fulcrum.JSON, stored) == (stored if "python" in vector["kept_by"] else None)
            assert rewrite(Doubles, stored) is None


def test_a_model_may_rename_omit_and_add_fields_but_not_round_them() -> None:
    class Item(pydantic.BaseModel):
        price: decimal.Decimal = pydantic.Field(validation_alias=pydantic.AliasChoices("price", "cost"))
        stock: Any = 0

    assert rewrite(Item, '{"id": 0.10000000000000000001, "cost": 2.5}') == '{"price":"2.5","stock":0}'
    assert rewrite(Item, '{"cost": 0.10000000000000000001}') is None
    assert rewrite(Item, '{"cost": 1, "stock": [0.10000000000000000001]}') is None


@pytest.mark.parametrize("value", [math.nan, -math.inf, {1: "a", "1": "b"}, pydantic.SecretStr("key"), "\ud800", len])
def test_values_that_json_would_change_are_rejected(value: Any) -> None:
    class Box(pydantic.BaseModel):
        content: Any

    pytest.raises((TypeError, ValueError), fulcrum.JSON.encode, {"n": [value]})
    pytest.raises(ValueError, codec_of(Box).encode, Box(content={"n": [value]}))


@pytest.mark.parametrize("value", [{1: "a"}, {None: "a"}, {"a"}, b"a", decimal.Decimal(1)])
def test_the_codec_json_converts_no_other_type(value: Any) -> None:
    pytest.raises(TypeError, fulcrum.JSON.encode, [(value,)])


async def test_update_deletes_a_key_only_with_the_marker(connect: Any, shared: Any, prefix: str) -> None:
    orders = (await connect()).keyspace(shared.name, codec=fulcrum.JSON)
    await done(orders.put(prefix, {"item": "tea"}))
    with pytest.raises(TypeError, match="DELETE_KEY"):
        await done(orders.update(prefix, lambda values: values[0].update(paid=True)))
    assert (await done(orders.get(prefix))).value == {"item": "tea"}

    await done(orders.update(prefix, lambda _: fulcrum.DELETE_KEY))
    assert await done(orders.get(prefix)) is None


def test_the_type_of_a_codec_follows_through_all_calls(fulcrum_db: fulcrum.Client, shared: Any, prefix: str) -> None:
    """mypy checks the types, and that each ignored error exists."""
    users, owner = fulcrum_db.keyspace(shared.name, codec=User), (prefix, partition("a}/{b"))
    with users.watch(owner) as watch:
        users.put((*owner, 9), ALICE)
        assert assert_type(next(watch), fulcrum.Change[User]).value == ALICE
    users.put_many({(*owner, 10): ALICE})
    users.update((*owner, 10), lambda old: User(Name=old[0].name.upper()))
    users.update((*owner, 11), lambda old: old[0] if old else fulcrum.DELETE_KEY)
    users.put((*owner, 9), ALICE, if_value=ALICE)

    assert [(row.parts[2], assert_type(row.value, User).name) for row in users.scan(owner)] == [
        (9, "alice"),
        (10, "ALICE"),
    ]
    assert assert_type(users.get((*owner, 9)), fulcrum.Entry[User] | None)
    assert [row and assert_type(row.value, User) for row in users.get_many([(*owner, 9), owner])] == [ALICE, None]
    assert assert_type(users.with_codec(fulcrum.TEXT).siblings((*owner, 9)).value, str) == '{"Name":"alice"}'
    assert assert_type(fulcrum_db.keyspace(shared.name).siblings(owner).values, list[bytes]) == []
    with pytest.raises(TypeError, match="must be a User"):
        users.put(owner, "alice")  # type: ignore[arg-type]

    @fulcrum_db.transactional
    def copy(t: fulcrum.Transaction) -> list[User]:
        t.put(users, (*owner, 8), ALICE)
        assert assert_type(t.get(users, (*owner, 8)), fulcrum.Row[User] | None)
        return [row.value for row in t.scan(users, owner, end=(*owner, 10))]

    assert copy() == [ALICE, ALICE]


async def test_a_value_that_does_not_decode_names_its_key(connect: Any, shared: Any, prefix: str) -> None:
    keyspace = (await connect()).keyspace(shared.name, codec=fulcrum.JSON)
    shared.put_many({(prefix, partition(1), 1): "{", (prefix, partition(1), 2): "[2]"})
    watch = keyspace.watch((prefix, partition(1)), include_current=True)
    for result in await done(keyspace.get((prefix, partition(1), 1))), await done(watch.poll(30)):
        with pytest.raises(fulcrum.DecodeError, match=r"partition\(1\), 1\)") as raised:
            _ = result.value
        assert raised.value.key == result.key

    change = await done(watch.poll(30))
    change.value.append(3)
    assert change.value == [2, 3]
    watch.close()


@pytest.mark.parametrize("mode", ["sync", "async", "leaderless"])
async def test_touch_only_extends_an_expiry_and_update_keeps_it(connect: Any, mode: str, prefix: str) -> None:
    keyspace = await done((await connect()).create_keyspace(f"expiry-{mode}", exist_ok=True, mode=mode, groups=1))

    async def expiry() -> Any:
        return (await done(keyspace.get(prefix))).expires_at_ms

    assert not await done(keyspace.touch(prefix, 600))
    await done(keyspace.put(prefix, "a"))
    assert await done(keyspace.touch(prefix, 600)) and await expiry() is None

    await done(keyspace.put(prefix, "a", ttl=600))
    first = await expiry()
    await done(keyspace.update(prefix, lambda values: values[0] + b"b"))
    assert await done(keyspace.touch(prefix, 1)) and await expiry() == first
    assert await done(keyspace.touch(prefix, 3600)) and await expiry() > first + 2_900_000
    await done(keyspace.update(prefix, lambda values: values[0] + b"c", ttl=300))
    assert await expiry() < first and (await done(keyspace.get(prefix))).value == b"abc"

    if mode == "leaderless":
        await done(keyspace.put(prefix, "sibling", blind=True))
        with pytest.raises(fulcrum.ConflictError):
            await done(keyspace.touch(prefix, 600))


async def test_each_leaderless_delete_reads_at_its_quorum(connect: Any, monkeypatch: Any, prefix: str) -> None:
    db = await connect()
    options = {"mode": "leaderless", "default_level": "eventual", "groups": 1}
    keyspace = await done(db.create_keyspace("weak-reads", exist_ok=True, **options))
    call = keyspace._access.core.call
    reads = []

    async def record(method: Any, request: Any, retries: Any) -> Any:
        if method.field in ("get", "batch_get"):
            reads.append((request.options.consistency.WhichOneof("level"), len(request.options.acceptable)))
        return await call(method, request, retries)

    monkeypatch.setattr(keyspace._access.core, "call", record)
    deletes: list[Any] = [
        ("delete", prefix),
        ("delete_many", [prefix]),
        ("update", prefix, lambda _: fulcrum.DELETE_KEY),
    ]
    for name, *arguments in deletes:
        await done(keyspace.put(prefix, "value"))
        await done(getattr(keyspace, name)(*arguments))
        assert reads[-1] == ("session", 0), name
        assert await done(keyspace.get(prefix, level="session")) is None


def test_update_keeps_a_renewal_that_follows_its_read(shared: Any, prefix: str) -> None:
    version = shared.put(prefix, "a", ttl=600).version
    first = shared.get(prefix).expires_at_ms

    def renew(values: list[bytes]) -> bytes:
        write = types_pb2.Write(key=prefix.encode(), condition={"version": version}, renew={"ttl_ms": 3_600_000})
        LargeValues(shared).apply([write])
        return b"b"

    shared.update(prefix, renew)
    assert shared.get(prefix).expires_at_ms > first + 2_900_000


async def test_a_session_token_passes_between_clients(connect: Any, shared: Any, prefix: str, monkeypatch: Any) -> None:
    first, second = await connect(), await connect()
    writer = first.keyspace(shared.name).with_session(None)
    assert writer.session_token() == ""

    async def put(t: Any) -> None:
        t.put(writer, prefix, "mine")

    await transact(first, put)
    text, call = writer.session_token(), _pipeline.Router.call
    token = types_pb2.SessionToken.FromString(base64.urlsafe_b64decode(text + "=="))
    sent = []

    async def record(router: Any, method: Any, request: Any, *rest: Any) -> Any:
        # A failed attempt is repeated, and must not count twice.
        response = await call(router, method, request, *rest)
        sent.append(request.options.session)
        return response

    monkeypatch.setattr(_pipeline.Router, "call", record)
    keyspace = second.keyspace(shared.name)
    entry = await done(keyspace.with_session(text).get(prefix))
    assert (entry.value, entry.receipt.asked, sent) == (b"mine", "session", [token])
    assert token.groups[entry.receipt.message.group].index > 0 and keyspace.session_token() == ""

    # With an unknown position, the primary serves the session until it has answered once.
    token.groups[entry.receipt.message.group].Clear()
    unknown = keyspace.with_session(base64.urlsafe_b64encode(token.SerializeToString()).decode().rstrip("="))
    for _ in range(2):
        await done(unknown.get(prefix))
    assert [token.groups[entry.receipt.message.group].index > 0 for token in sent[1:]] == [False, True]

    for wrong in ("not a token", "abc", "A", text + "!", "é"):
        pytest.raises(InvalidError, keyspace.with_session, wrong)


async def test_lost_history_of_a_foreign_token_leaves_the_shared_session(
    connect: Any, shared: Any, prefix: str, monkeypatch: Any
) -> None:
    keyspace = (await connect()).keyspace(shared.name)
    group = (await done(keyspace.put(prefix, ""))).receipt.message.group
    before = keyspace.session_token()
    foreign = keyspace.with_session(before)

    async def reject(*_: Any) -> Any:
        raise InvalidError("lost", code="HISTORY_LOST", details=types_pb2.Error(group=group))

    monkeypatch.setattr(_pipeline.Router, "call", reject)
    with pytest.raises(InvalidError):
        await done(foreign.get(prefix))
    assert foreign.session_token() != before == keyspace.session_token()


async def test_the_decorator_works_on_methods(connect: Any, flavour: str, shared: Any, prefix: str) -> None:
    db = await connect()

    def add(self: Any, t: Any, amount: int) -> Any:
        t.increment(shared, self.key, amount)
        return done(None) if flavour == "asyncio" else None

    account: Any = type("Account", (), {"key": prefix, "add": db.transactional(add)})
    account.add_to_class = classmethod(account.add)
    for result in account().add(1), account.add(account(), amount=2), account.add_to_class(4):
        await done(result)
    await transact(db, lambda t: done(account().add(t, 8)))
    assert shared.get(prefix).value == b"15" and list(inspect.signature(account().add).parameters) == ["amount"]


async def test_wrong_arguments_are_rejected_before_anything_is_sent(connect: Any, flavour: str) -> None:
    # No router has this address, so a request would raise `UnavailableError`.
    db = await connect("127.0.0.1:1", timeout=0.5)
    k = db.keyspace("k")
    mistakes: list[tuple[type[Exception], str, Any]] = [
        (TypeError, r"write \['42'\]", lambda: k.delete_many("42")),
        (TypeError, "list of keys", lambda: k.delete_many(("user", "alice"))),
        (TypeError, "list of keys", lambda: k.get_many(b"42")),
        (TypeError, "a dict", lambda: k.put_many(["ab"])),
        (TypeError, "tuple", lambda: k.get(["user", 7])),
        (TypeError, "tuple", lambda: k.get(7)),
        (TypeError, "float", lambda: k.get(("user", 7.0))),
        (TypeError, "fulcrum.Float", lambda: k.get(("score", 9.5))),
        (InvalidError, "NaN", lambda: k.get((fulcrum.Float(math.nan),))),
        (InvalidError, "no zone", lambda: k.get((datetime.datetime.fromisoformat("2027-01-31"),))),
        (InvalidError, "years", lambda: k.get((datetime.datetime.fromisoformat("0001-01-01T00:00+01:00"),))),
        (TypeError, "conditions", lambda: k.put_many({"a": ""}, conditions=None)),
        (TypeError, "if_version", lambda: k.put_many({"a": ""}, conditions={"a": {"version": 1}})),
        (InvalidError, "does not write", lambda: k.put_many({"a": ""}, conditions={"b": {"if_absent": True}})),
        (InvalidError, "two forms", lambda: k.put_many({"a": "", b"a": ""}, conditions={"a": {"if_absent": True}})),
        (TypeError, "NoneType", lambda: k.get(("user", partition(None)))),  # type: ignore[arg-type]
        (InvalidError, "64-bit", lambda: k.get((2**63,))),
        (InvalidError, "several partition", lambda: k.get((partition(1), partition(2)))),
        (TypeError, "list of levels", lambda: k.get("a", accept="eventual")),
        (InvalidError, "max_stale", lambda: k.get("a", max_stale=-1)),
        (InvalidError, "timeout", lambda: k.get("a", timeout=math.nan)),
        (InvalidError, "timeout", lambda: k.get("a", timeout=0)),
        (TypeError, "fulcrum.JSON", lambda: k.put("a", {})),
        (TypeError, "if_absent", lambda: k.put("a", "", ifAbsent=True)),
        (TypeError, "True or False", lambda: k.put("a", "", if_absent=None)),
        (TypeError, "if_version", lambda: k.put("a", "", if_version=None)),
        (TypeError, "context", lambda: k.put("a", "", context=None)),
        (TypeError, "seconds", lambda: k.put("a", "", ttl="60")),
        (InvalidError, "ttl", lambda: k.put("a", "", ttl=datetime.timedelta(0))),
        (InvalidError, "ttl", lambda: k.put("a", "", ttl=0)),
        (InvalidError, "ttl", lambda: k.put("a", "", ttl=math.inf)),
        (TypeError, "ttl", lambda: k.touch("a", None)),
        (TypeError, "`by`", lambda: k.increment("a", None)),
        (TypeError, "limit", lambda: k.scan("a", limt=1)),
        (InvalidError, "limit", lambda: k.scan("a", limit=-1)),
        (InvalidError, "is empty", lambda: k.delete_prefix(())),
        (InvalidError, "is empty", lambda: k.delete_range(start="a", end="")),
        (TypeError, "NoneType", lambda: k.delete_range("a", end=None)),
        (TypeError, "True or False", lambda: k.delete_range(all="no")),
        (TypeError, "NoneType", lambda: k.watch(key=None)),
        (InvalidError, "at least 5", lambda: k.lock("a", ttl=1)),
        (InvalidError, "ttl", lambda: k.lease(math.nan)),
        (InvalidError, "timeout", lambda: k.lock("a", timeout=-1)),
        (TypeError, "fulcrum.JSON", lambda: k.with_codec("json")),
        (TypeError, "return bytes", lambda: k.with_codec(fulcrum.Codec[Any](print, bytes)).put("a", "")),  # type: ignore[arg-type]
        (TypeError, "replication_factor", lambda: db.create_keyspace("k", replicas=3)),
        (TypeError, "parameter for the transaction", lambda: db.transactional(lambda: None)),
        (InvalidError, "host or port", lambda: connect("localhost")),
        (InvalidError, "is empty", lambda: connect([])),
        (TypeError, "fulcrum.Tls", lambda: connect(tls="ca.pem")),
    ]
    for kind, advice, call in mistakes:
        with pytest.raises(kind, match=advice):
            await done(call())


def test_wrong_uses_of_a_transaction_are_rejected(fulcrum_db: Any, shared: Any) -> None:
    pytest.raises(TypeError, fulcrum_db.transact, done).match("fulcrum.aio")
    pytest.raises(TypeError, fulcrum_db.transact, lambda t: t.require(shared, "a")).match("needs a condition")
    pytest.raises(TypeError, fulcrum_db.transact, lambda t: t.get_many(shared, "ab")).match("list of keys")
    pytest.raises(TypeError, fulcrum_db.transact, lambda t: t.delete(("a", 1), "b")).match("keyspace or its name")


@pytest.mark.parametrize("module", [fulcrum, fulcrum.aio])
def test_every_public_call_says_what_it_raises(module: Any) -> None:
    public = [getattr(module, name) for name in module.__all__]
    classes = [item for item in public if inspect.isclass(item)]
    public += [item for owner in classes for name, item in vars(owner).items() if not name.startswith("_")]
    calls = list(filter(inspect.isfunction, public))
    assert len(calls) > 40 and [call for call in calls if "raise" not in (call.__doc__ or "").lower()] == []
