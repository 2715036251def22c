"""Prints the raw records that the installed Python package writes, and what they must read as.

`record_adapters.sh` runs this script. `clients/python/tests/test_adapters.py` reads its output.
"""

import base64
import datetime
import json
import operator
from typing import Annotated, Any, TypedDict

from langgraph.graph import START, StateGraph
from langgraph.types import interrupt

import fulcrum
from fulcrum.django import Cache
from fulcrum.langgraph import Checkpointer
from fulcrum.testing import dev_cluster

# The adapters store this value in chunks.
LARGE = "large " * 100_000


class State(TypedDict):
    steps: Annotated[list[str], operator.add]


def record_django(router: str, keyspace: str) -> dict[str, str]:
    values = {"text": "tea", "counter": -7, "date": [datetime.date(2020, 2, 29)], "large": LARGE, "ü" * 600: None}
    cache = Cache(router, {"KEY_PREFIX": "shop", "OPTIONS": {"keyspace": keyspace, "timeout": 60}})
    cache.set_many(values, timeout=None)
    return {key: repr(value) for key, value in values.items()}


def record_langgraph(db: fulcrum.Client, keyspace: str) -> list[str]:
    """The thread ends at an interrupt, so its last checkpoint has a pending write."""
    builder = StateGraph(State)
    builder.add_node("draft", lambda state: {"steps": [LARGE]})
    builder.add_node("ask", lambda state: {"steps": [interrupt("send it?")]})
    checkpointer = Checkpointer(db, keyspace)
    graph = builder.add_edge(START, "draft").add_edge("draft", "ask").compile(checkpointer)
    graph.invoke({"steps": ["begin"]}, {"configurable": {"thread_id": "a/{b}"}})

    return [
        repr((one.config, one.parent_config, one.checkpoint, one.metadata, [w[:2] for w in one.pending_writes or []]))
        for one in checkpointer.list(None)
    ]


def record_typed(db: fulcrum.Client, keyspace: str) -> list[str]:
    values: dict[tuple[Any, ...], Any] = {
        ("bytes", b"\x00\x01{|}\xff"): [None, True, "ü\n"],
        ("number", -(2**63)): {"wide": 2**70, "float": 0.1, "zero": -0.0},
        ("order", fulcrum.partition("a{b}"), 7): {"item": "tea"},
    }
    db.keyspace(keyspace, codec=fulcrum.JSON).put_many(values)
    return [repr(item) for item in values.items()]


def main() -> None:
    with dev_cluster("--nodes", "1") as router, fulcrum.connect(router, timeout=60) as db:
        for name in "django", "langgraph", "typed":
            db.create_keyspace(name, groups=1, replication_factor=1)
        expected = {
            "django": record_django(router, "django"),
            "langgraph": record_langgraph(db, "langgraph"),
            "typed": record_typed(db, "typed"),
        }

        sections = {}
        for name, results in expected.items():
            rows = db.keyspace(name).scan()
            records = [[base64.b64encode(part).decode() for part in (row.key, row.value)] for row in rows]
            sections[name] = {"records": records, "expected": results}
    print(json.dumps(sections, indent=1))


if __name__ == "__main__":
    main()
