"""The adapters read the records of every release, and work inside transactions. `nightly` has their other tests."""

import base64
import gzip
import json
from pathlib import Path
from typing import Any

import pytest
from langgraph.checkpoint.base import empty_checkpoint

import fulcrum
from fulcrum.django import Cache
from fulcrum.langgraph import Checkpointer

RELEASES = sorted(path.parent.name for path in (Path(__file__).parents[3] / "tests/releases").glob("*/adapters"))


def load(release: str, section: str, keyspace: fulcrum.Keyspace) -> Any:
    """Stores the raw records of a release, and returns what they must read as."""
    path = Path(__file__).parents[3] / "tests/releases" / release / "adapters/python.json.gz"
    frozen = json.loads(gzip.decompress(path.read_bytes()))[section]
    keyspace.put_many({base64.b64decode(key): base64.b64decode(value) for key, value in frozen["records"]})
    assert frozen["expected"]
    return frozen["expected"]


def cache_of(router: str, keyspace: fulcrum.Keyspace) -> Cache:
    return Cache(router, {"KEY_PREFIX": "shop", "OPTIONS": {"keyspace": keyspace.name, "timeout": 30}})


def test_the_first_release_has_records() -> None:
    assert "0.1.0" in RELEASES


@pytest.mark.filterwarnings("ignore:.*memcached")
@pytest.mark.parametrize("release", RELEASES)
def test_the_django_cache_reads_a_release(fulcrum_router: str, fulcrum_keyspace: Any, release: str) -> None:
    expected = load(release, "django", fulcrum_keyspace)
    cache = cache_of(fulcrum_router, fulcrum_keyspace)
    assert {key: repr(value) for key, value in cache.get_many(expected).items()} == expected
    cache.clear()
    assert fulcrum_keyspace.count() == 0


@pytest.mark.parametrize("release", RELEASES)
def test_the_checkpointer_reads_a_release(fulcrum_db: Any, fulcrum_keyspace: Any, release: str) -> None:
    expected = load(release, "langgraph", fulcrum_keyspace)
    checkpointer = Checkpointer(fulcrum_db, fulcrum_keyspace.name)
    found = [
        repr((one.config, one.parent_config, one.checkpoint, one.metadata, [w[:2] for w in one.pending_writes]))
        for one in checkpointer.list({"configurable": {"thread_id": "a/{b}"}})
    ]
    assert found == expected


@pytest.mark.parametrize("release", RELEASES)
def test_tuple_keys_and_json_read_a_release(fulcrum_keyspace: Any, release: str) -> None:
    expected = load(release, "typed", fulcrum_keyspace)
    rows = list(fulcrum_keyspace.with_codec(fulcrum.JSON).scan())
    assert [repr((row.parts, row.value)) for row in rows] == expected
    assert [fulcrum.encode_key(row.parts) for row in rows] == [row.key for row in rows]


def test_the_adapters_write_inside_a_transaction(fulcrum_router: str, fulcrum_db: Any, fulcrum_keyspace: Any) -> None:
    cache = cache_of(fulcrum_router, fulcrum_keyspace)
    checkpointer = Checkpointer(fulcrum_db, fulcrum_keyspace.name)
    large = "x" * 600_000

    def work(_: Any) -> None:
        cache.set("large", large)
        cache.set_many({"large": 0.5, "count": 1})
        assert cache.add("added", large) and cache.touch("added") and cache.delete("added")
        assert (cache.incr("large"), cache.incr("count")) == (1.5, 2)
        cache.clear()

        config = {"configurable": {"thread_id": "t"}}
        for _ in range(2):
            config = checkpointer.put(config, empty_checkpoint(), {"large": large}, {})
        checkpointer.put_writes(config, [("steps", large)], "task")
        checkpointer.prune(["t"])
        assert len(list(checkpointer.list(None))) == 1
        checkpointer.delete_thread("t")

    fulcrum_db.transact(work, timeout=60)
    assert fulcrum_keyspace.count() == 0


def test_the_django_cache_deletes_in_a_leaderless_keyspace(fulcrum_router: str, fulcrum_db: Any) -> None:
    cache = cache_of(fulcrum_router, fulcrum_db.create_keyspace("leaderless-cache", mode="leaderless", groups=1))
    cache.set("login", "alice")
    cache.delete("login")
    assert cache.get("login") is None


@pytest.mark.parametrize("has_counters", [True, False])
def test_prune_keeps_the_writes_of_a_former_delta_channel(
    fulcrum_db: Any, fulcrum_keyspace: Any, has_counters: bool
) -> None:
    checkpointer = Checkpointer(fulcrum_db, fulcrum_keyspace.name)
    config = {"configurable": {"thread_id": "t"}}

    def step(versions: dict[str, int], values: dict[str, Any], metadata: dict[str, Any]) -> Any:
        checkpoint = {**empty_checkpoint(), "channel_versions": versions, "channel_values": values}
        return checkpointer.put(config, checkpoint, metadata, versions)

    # `start` is an ephemeral channel. It has no value either, and needs no ancestor.
    config = step({"start": 1}, {"start": "input"}, {})
    config = step({"start": 2, "log": 2}, {"log": ["seed"]}, {})
    checkpointer.put_writes(config, [("log", ["write"])], "task")
    config = step(
        {"start": 2, "log": 3}, {}, {"counters_since_delta_snapshot": {"log": (1, 1)}} if has_counters else {}
    )
    config = step({"start": 2, "log": 3}, {}, {})

    for _ in range(2):
        checkpointer.prune(["t"])
        history = checkpointer.get_delta_channel_history(config=config, channels=["log"])
        assert history == {"log": {"seed": ["seed"], "writes": [("task", "log", ["write"])]}}
    assert len(list(checkpointer.list(None))) == 3
