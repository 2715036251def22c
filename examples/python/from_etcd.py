"""Writes all keys of one revision of etcd to etcd.jsonl.gz, for `fulcrum import`. See docs/guides/move-data.md.

It reads the variables ETCDCTL_ENDPOINTS, _CACERT, _CERT, _KEY, _USER and _PASSWORD, as etcdctl does.
It exits with code 1 if it fails or leaves out a key.
"""

import functools
import http.client
import json
import ssl
import sys
import time
from base64 import b64decode
from collections.abc import Iterator
from os import getenv
from typing import Any

from import_file import EXPIRED, Omission, Record, text, wants_to_keep_going, write

PAGE_KEYS = 1000
PAGE_BYTES = 16 * 2**20
TIMEOUT_SECONDS = 60


def connect(endpoint: str) -> http.client.HTTPConnection:
    scheme, _, address = endpoint.rstrip("/").rpartition("://")
    if scheme == "http" or not (scheme or getenv("ETCDCTL_CACERT") or getenv("ETCDCTL_CERT")):
        return http.client.HTTPConnection(address, timeout=TIMEOUT_SECONDS)
    tls = ssl.create_default_context(cafile=getenv("ETCDCTL_CACERT"))
    if certificate := getenv("ETCDCTL_CERT"):
        tls.load_cert_chain(certificate, getenv("ETCDCTL_KEY"))
    return http.client.HTTPSConnection(address, timeout=TIMEOUT_SECONDS, context=tls)


class Etcd:
    """A client of the JSON gateway, which encodes bytes in base64 and omits empty fields."""

    def __init__(self, endpoint: str) -> None:
        self.connection = connect(endpoint)
        self.log_in()

    def log_in(self) -> None:
        self.headers: dict[str, str] = {}
        if user := getenv("ETCDCTL_USER"):
            name, _, password = user.partition(":")
            session = self.call("auth/authenticate", name=name, password=getenv("ETCDCTL_PASSWORD", password))
            self.headers = {"Authorization": session["token"]}

    def call(self, path: str, may_log_in: bool = True, **fields: object) -> Any:
        self.connection.request("POST", f"/v3/{path}", json.dumps(fields, default=text), self.headers)
        response = self.connection.getresponse()
        body = response.read()
        # A long copy outlasts its token.
        if response.status == http.HTTPStatus.UNAUTHORIZED and self.headers and may_log_in:
            self.log_in()
            return self.call(path, may_log_in=False, **fields)
        if response.status != http.HTTPStatus.OK:
            raise http.client.HTTPException(body.decode(errors="replace").strip())
        return json.loads(body)


def rows(etcd: Etcd) -> Iterator[dict[str, str]]:
    page = etcd.call("kv/range", key=b"\0", range_end=b"\0", limit=1)  # a range that ends at a zero byte has no end
    revision = page["header"]["revision"]
    print(f"keys at revision {revision}: {int(page.get('count', 0)):,}")
    while found := page.get("kvs"):
        yield from found
        # etcd limits a page only by its number of keys.
        largest = max(len(row["key"]) + len(row.get("value", "")) for row in found)
        limit = min(PAGE_KEYS, 2 * len(found), PAGE_BYTES // largest + 1)
        start = b64decode(found[-1]["key"]) + b"\0"
        page = etcd.call("kv/range", key=start, range_end=b"\0", limit=limit, revision=revision)


def records(etcd: Etcd) -> Iterator[Record | Omission]:
    @functools.lru_cache(100_000)
    def end_of(lease: str) -> int | None:
        seconds = int(etcd.call("lease/timetolive", ID=lease).get("TTL", 0))
        return int((time.time() + seconds) * 1000) if seconds >= 0 else None

    for row in rows(etcd):
        key = b64decode(row["key"])
        value = b64decode(row.get("value", ""))
        if "lease" not in row:
            yield Record("keys without a lease", key, value, 0)
        elif expires_at_ms := end_of(row["lease"]):
            yield Record("keys that expire at the end of their lease", key, value, expires_at_ms)
        else:
            yield Omission(EXPIRED, key)


if __name__ == "__main__":
    keep_going = wants_to_keep_going(__doc__)
    endpoint = getenv("ETCDCTL_ENDPOINTS", "127.0.0.1:2379").split(",")[0]
    try:
        sys.exit(0 if write("etcd.jsonl.gz", records(Etcd(endpoint)), keep_going) else 1)
    except (OSError, http.client.HTTPException) as error:
        sys.exit(f"cannot copy etcd at {endpoint}: {error}\netcd.jsonl.gz was not written; see --help for the settings")
