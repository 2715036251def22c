"""Writes each database N of Redis or Valkey to redis-N.jsonl.gz, for `fulcrum import`. See docs/guides/move-data.md.

It needs `pip install redis`. The variable REDIS_URL names the server, or any node of a cluster.
It exits with code 1 if it fails or leaves out a key.
"""

import os
import re
import sys
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import unquote_to_bytes

import redis

from import_file import EXPIRED, MAX_VALUE_BYTES, Omission, Record, wants_to_keep_going, write

PAGE = 500
COLLECTIONS = {"hash": "hash fields", "set": "set members", "zset": "sorted set members", "list": "list elements"}
# The results of PTTL and HPTTL that are not times.
NO_EXPIRY = -1
MISSING = -2


def prefix_of(name: bytes) -> bytes:
    """Returns the start of the keys of a collection. It is never the start of another collection's keys.

    Its partition key is the text that Redis Cluster hashes, so keys that were together stay together. Tuple keys would
    separate collections from strings, because they encode their partition key.
    """
    if name and b"}" not in name:
        return b"{%b}#" % name
    tagged = re.match(rb"[^{]*\{([^}]+)\}", name)
    tag = tagged[1] if tagged else b"0x" + name.hex().encode()
    return b"{%b}%b#" % (tag, name.replace(b"%", b"%25").replace(b"#", b"%23") or b"%")


@dataclass
class Reader:
    """Reads one key of Redis, a page at a time. A string is one element without a name."""

    name: bytes
    type: str
    cursor: int = 0  # 0 before the first page and after the last
    page: dict[bytes, bytes] = field(default_factory=dict)

    def request(self) -> tuple[object, ...]:
        if self.type == "string":
            return "GETRANGE", self.name, 0, MAX_VALUE_BYTES  # one byte more reveals a value that is too large
        if self.type == "list":
            return "LRANGE", self.name, self.cursor, self.cursor + PAGE - 1
        return {"hash": "HSCAN", "set": "SSCAN", "zset": "ZSCAN"}[self.type], self.name, self.cursor, "COUNT", PAGE

    def receive(self, reply: Any) -> None:
        if self.type == "string":
            self.page = {b"": reply}
        elif self.type == "list":
            self.page = {b"%010d" % index: value for index, value in enumerate(reply, self.cursor)}
            self.cursor = self.cursor + PAGE if len(reply) == PAGE else 0
        else:
            self.cursor = int(reply[0])
            items = iter(reply[1])
            self.page = {item: b"" if self.type == "set" else next(items) for item in items}


class Database:
    """One database of one server. Each round trip serves a whole page of keys."""

    def __init__(self, url: str, **address: object) -> None:
        self.server: Any = redis.Redis.from_url(url, protocol=2, socket_timeout=60)
        self.server.connection_pool.connection_kwargs.update(address)
        self.has_field_expiry = self.ask([("COMMAND", "INFO", "HPTTL")]) != [[None]]

    def ask(self, commands: Iterable[tuple[object, ...]]) -> Any:
        """Returns the replies as the server sends them."""
        batch = self.server.pipeline(transaction=False)
        batch.response_callbacks = {}
        for command in commands:
            batch.execute_command(*command)
        return batch.execute()

    def records(self) -> Iterator[Record | Omission]:
        cursor = None
        while cursor != 0:
            cursor, names = self.server.scan(cursor or 0, count=PAGE)
            readers = []
            for name, reply in zip(names, self.ask(("TYPE", name) for name in names), strict=True):
                reader = Reader(name, reply.decode())
                if reason := self.reason_to_omit(reader):
                    yield Omission(reason, name)
                else:
                    readers.append(reader)
            while readers:
                yield from self.next_pages(readers)
                readers = [reader for reader in readers if reader.cursor]

    def reason_to_omit(self, reader: Reader) -> str | None:
        if reader.type == "none":
            return EXPIRED
        if reader.type != "string":
            return None if reader.type in COLLECTIONS else f"the type {reader.type} has no equivalent"
        if found := re.match(rb"\{([^}]+)\}([^#]*)#", reader.name):
            owner = unquote_to_bytes(found[2]) or found[1]
            if prefix_of(owner) == found[0] and self.server.type(owner).decode() in COLLECTIONS:
                return "the string could overwrite an element of a collection; rename it"
        return None

    def next_pages(self, readers: list[Reader]) -> Iterator[Record | Omission]:
        for reader, reply in zip(readers, self.ask(reader.request() for reader in readers), strict=True):
            reader.receive(reply)

        # The times come after the values, because a key that has just expired reads as empty.
        hashes = {r.name: r.page for r in readers if r.type == "hash" and r.page and self.has_field_expiry}
        replies = self.ask(("HPTTL", name, "FIELDS", len(page), *page) for name, page in hashes.items())
        field_ttls = dict(zip(hashes, replies, strict=True))
        key_ttls = self.ask(("PTTL", reader.name) for reader in readers)
        now_ms = int(time.time() * 1000)

        for reader, key_ttl in zip(readers, key_ttls, strict=True):
            prefix = reader.name if reader.type == "string" else prefix_of(reader.name)
            kind = COLLECTIONS.get(reader.type, "strings")
            ttls = field_ttls.get(reader.name) or [NO_EXPIRY] * len(reader.page)
            for (element, value), field_ttl in zip(reader.page.items(), ttls, strict=True):
                ttl = min({key_ttl, field_ttl} - {NO_EXPIRY}, default=None)
                if ttl == MISSING:
                    yield Omission(EXPIRED, prefix + element)
                else:
                    yield Record(kind, prefix + element, value, 0 if ttl is None else now_ms + ttl)


def databases(url: str) -> dict[int, list[Database]]:
    """Returns the databases that have keys, by number. In a cluster, each primary has a part."""
    addresses: list[dict[str, object]] = [{}]
    if Database(url).server.info("cluster").get("cluster_enabled"):
        cluster: Any = redis.RedisCluster(url=url)
        addresses = [{"host": node.host, "port": node.port} for node in cluster.get_primaries()]
    parts = defaultdict(list)
    for address in addresses:
        for name in Database(url, **address).server.info("keyspace"):
            number = int(name.removeprefix("db"))
            parts[number].append(Database(url, db=number, **address))
    return parts


def main(keep_going: bool) -> int:
    found = databases(os.environ.get("REDIS_URL", "redis://127.0.0.1:6379"))
    print("databases with keys:", ", ".join(map(str, sorted(found))) or "none")
    is_complete = True
    for number, parts in sorted(found.items()):
        records = (record for part in parts for record in part.records())
        is_complete &= write(f"redis-{number}.jsonl.gz", records, keep_going)
    return 0 if is_complete else 1


if __name__ == "__main__":
    try:
        sys.exit(main(wants_to_keep_going(__doc__)))
    except (OSError, ValueError, redis.RedisError, redis.exceptions.RedisClusterException) as error:
        sys.exit(f"cannot copy Redis: {error}\nno further file was written; check REDIS_URL, and run the program again")
