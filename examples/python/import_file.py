"""Writes a file for `fulcrum import`, and reports what it has and lacks. `from_etcd.py` and `from_redis.py` use it."""

import argparse
import base64
import gzip
import json
import os
import sys
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

MAX_KEY_BYTES = 4096
MAX_VALUE_BYTES = 2**20


class Record(NamedTuple):
    kind: str  # its line in the report
    key: bytes
    value: bytes
    expires_at_ms: int  # 0 means never


class Omission(NamedTuple):
    reason: str
    key: bytes


# An expired key is gone from the source too, so the copy is complete without it.
EXPIRED = "expired during the copy"


def within_limits(record: Record) -> Record | Omission:
    if not 1 <= len(record.key) <= MAX_KEY_BYTES:
        return Omission("key is empty or above 4 KiB", record.key)
    if len(record.value) > MAX_VALUE_BYTES:
        return Omission("value is above 1 MiB", record.key)
    return record


def wants_to_keep_going(description: str | None) -> bool:
    """Parses the command line."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--keep-going", action="store_true", help="write a file even if it lacks keys")
    return bool(parser.parse_args().keep_going)


def write(path: str, items: Iterable[Record | Omission], keep_going: bool) -> bool:
    """Returns whether the copy is complete. The file gets its name last, so no import finds an incomplete one."""
    copied: Counter[str] = Counter()
    omitted: Counter[str] = Counter()
    with gzip.open(f"{path}.part", "wt", compresslevel=1) as file:
        os.chmod(f"{path}.part", 0o600)  # the source can hold secrets
        for item in items:
            match within_limits(item) if isinstance(item, Record) else item:
                case Record(kind, key, value, expires_at_ms):
                    copied[kind] += 1
                    fields = {"key_base64": text(key), "value_base64": text(value), "expires_at_ms": expires_at_ms}
                    print(json.dumps(fields), file=file)
                case Omission(reason, key):
                    omitted[reason] += 1
                    print(f"{path}: left out {key!r:.200}: {reason}", file=sys.stderr)

    print(f"{path}: copied {copied.total():,}, left out {omitted.total():,}")
    for verb, counts in [("copied", copied), ("left out", omitted)]:
        for name, count in sorted(counts.items()):
            print(f"{count:>9,} {verb}: {name}")

    is_complete = omitted.keys() <= {EXPIRED}
    if is_complete or keep_going:
        os.replace(f"{path}.part", path)
    else:
        os.remove(f"{path}.part")
        print(f"{path} was not written; add --keep-going to write it without these keys", file=sys.stderr)
    return is_complete


def text(data: bytes) -> str:
    return base64.b64encode(data).decode()
