"""Runs the recipes of docs/guides/move-data.md against real servers, and compares every key, value and expiry.

`KEYS=100000` tries a larger data set.
"""

import base64
import json
import os
import re
import shutil
import socket
import subprocess
import time
import urllib.request
from pathlib import Path

import pytest
import redis
from test_documents import ROOT, blocks, run, start  # noqa: F401 (`start` is a fixture)

import fulcrum

BLOCKS = blocks("docs/guides/move-data.md")
HOUR = 3600
# The recipes need several pages for these keys. Each page ends with a binary key.
DATA = {b"\0\xff%d" % number: b"%100d" % number for number in range(int(os.environ.get("KEYS", 2500)))} | {
    b"\0": b"first",
    bytes(range(256)): bytes(range(256)),
    b'("text", 7)': b"line\r\n",
    b"empty": b"",
    b"largest": b"\xfe" * 2**20,
}


@pytest.fixture(autouse=True)
def cluster(start):
    """Starts Fulcrum, and saves the files of the page."""
    start("fulcrum", "dev")
    for language, text in BLOCKS:
        if language != "sh":
            Path(text.split()[1] if language == "python" else "users.csv").write_text(text)


def follow(file):
    """Runs the commands that use this file. A comment shows a line of their output."""
    [commands] = [text for language, text in BLOCKS if language == "sh" and file in text]
    output = run("sh", "-ec", commands)
    assert set(re.findall(r"# (.*)", commands)) <= set(output.splitlines()), output
    return output


def assert_copied(keyspace, expected, expiring, began):
    """The keys in `expiring` have got one hour to live after `began`. etcd rounds that time down to seconds."""
    with fulcrum.connect() as db:
        rows = {row.key: row for row in db.keyspace(keyspace).scan()}
    assert {key: row.value for key, row in rows.items()} == expected
    assert {key for key, row in rows.items() if row.expires_at_ms} == expiring
    assert all(began - 2 <= rows[key].expires_at_ms / 1000 - HOUR <= time.time() for key in expiring)


def start_etcd(start):
    """Returns the address of a new etcd."""
    program = shutil.which(os.environ.get("FULCRUM_ETCD", "etcd")) or shutil.which(ROOT / "target/etcd/usr/bin/etcd")
    if not program:
        pytest.skip("etcd is missing; `cargo xtask test` downloads it")
    # The gateway connects to the configured port, which therefore cannot be 0.
    with socket.create_server(("127.0.0.1", 0)) as unused:
        url = f"http://127.0.0.1:{unused.getsockname()[1]}"
    urls = [f"--listen-client-urls={url}", f"--advertise-client-urls={url}", "--listen-peer-urls=http://127.0.0.1:0"]
    start(program, *urls, "--max-txn-ops=1000").expect("ready to serve client requests")
    return url


def start_redis(start):
    """Returns the address of a new Valkey or Redis. Downloads Valkey if neither is installed."""
    prefix = ROOT / "target/tools/valkey-server"
    program = shutil.which("valkey-server") or shutil.which("redis-server") or prefix / "bin/valkey-server"
    if not Path(program).exists():
        if not shutil.which("micromamba"):
            pytest.skip("put valkey-server, redis-server or micromamba on the PATH")
        run("micromamba", "create", "--yes", "--quiet", "--channel", "conda-forge", "--prefix", prefix, "valkey-server")
    start(program, "--port", "0", "--unixsocket", "socket", "--save", "").expect("(?i)ready to accept connections")
    return f"unix://{Path('socket').resolve()}"


def test_from_csv():
    follow("users.csv")


def test_from_etcd(start, monkeypatch):
    url = start_etcd(start)

    def call(path, **fields):
        body = json.dumps(fields, default=lambda data: base64.b64encode(data).decode())
        return json.load(urllib.request.urlopen(f"{url}/v3/{path}", body.encode()))

    puts = [{"request_put": {"key": key, "value": value}} for key, value in DATA.items()]
    for first in range(0, len(puts), 1000):
        call("kv/txn", success=puts[first : first + 1000])
    began = time.time()
    call("kv/put", key=b"leader", value=b"a", lease=call("lease/grant", TTL=HOUR)["ID"])

    call("auth/user/add", name="root", password="se:cret")
    call("auth/user/grant", user="root", role="root")
    call("auth/enable")
    monkeypatch.setenv("ETCDCTL_USER", "root:se:cret")
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", url)

    assert f"{len(DATA) + 1} keys at revision" in follow("from_etcd.py")
    assert_copied("config", DATA | {b"leader": b"a"}, {b"leader"}, began)


def element(collection, name):
    return fulcrum.encode_key((fulcrum.partition(collection), name))


def test_from_redis(start, monkeypatch):
    monkeypatch.setenv("REDIS_URL", start_redis(start))
    source = redis.from_url(os.environ["REDIS_URL"])
    source.mset(DATA)
    source.hset("user:7", 'na"mé', b"\xff")
    source.sadd(b"\xfftags", b"\xfe")
    source.zadd("scores", {"ada": 1.5})
    source.rpush("jobs", *range(1001))
    began = time.time()
    source.expire("user:7", HOUR)
    source.expire("empty", HOUR)

    assert r'({"user:7"}, "na\"mé")' in follow("from_redis.py")
    field = element("user:7", 'na"mé')
    elements = {field: b"\xff", element(b"\xfftags", b"\xfe"): b"", element("scores", "ada"): b"1.5"}
    jobs = {element("jobs", index): b"%d" % index for index in range(1001)}
    assert_copied("cache", DATA | elements | jobs, {b"empty", field}, began)

    source.flushall()
    source.xadd("events", {"a": "b"})
    incomplete = subprocess.run(["python3", "from_redis.py", "stream.gz"], capture_output=True, text=True)
    assert incomplete.returncode == 1 and "omitted the stream b'events'" in incomplete.stderr
