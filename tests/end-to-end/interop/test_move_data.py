"""Runs the commands of docs/guides/move-data.md against real servers, and compares every key, value and expiry.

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
from contextlib import ExitStack
from pathlib import Path

import pytest
import redis
from test_documents import ROOT, TIMEOUT, blocks, run, start  # noqa: F401 (`start` is a fixture)

import fulcrum

BLOCKS = blocks("docs/guides/move-data.md")
FILES = {"csv": "users.csv", "json": "orders.json", "sql": "dump.sql"}
HOUR = 3600
# The scripts need several pages for these keys. Each page ends with a binary key.
DATA = {b"\0\xff%d" % number: b"%100d" % number for number in range(int(os.environ.get("KEYS", 2500)))} | {
    b"\0": b"first",
    bytes(range(256)): bytes(range(256)),
    b'("text", 7)': b"line\r\n",
    b"empty": b"",
    b"largest": b"\xfe" * 2**20,
}


@pytest.fixture
def cluster(start):
    """Starts Fulcrum, and saves the files of the page."""
    start("fulcrum", "dev")
    for language, text in BLOCKS:
        if language != "sh":
            Path(FILES[language]).write_text(text)


def follow(file):
    """Runs the commands that use this file. A comment shows a line of their output."""
    [commands] = [text for language, text in BLOCKS if language == "sh" and file in text]
    output = run("sh", "-ec", commands.replace("examples/", f"'{ROOT}'/examples/"))
    assert set(re.findall(r"# (.*)", commands)) <= set(output.splitlines()), output
    return output


def failure_of(script, *options):
    """Runs a script that must exit with code 1, and returns its output."""
    done = subprocess.run(["python3", ROOT / "examples/python" / script, *options], capture_output=True, text=True)
    assert done.returncode == 1 and "Traceback" not in done.stderr, done
    return done.stdout + done.stderr


def free_ports(count):
    with ExitStack() as held:
        return [held.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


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
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    urls = [f"--listen-client-urls={url}", f"--advertise-client-urls={url}", "--listen-peer-urls=http://127.0.0.1:0"]
    start(program, *urls, "--max-txn-ops=1000").expect("ready to serve client requests")
    return url


def start_redis(start, is_cluster=False):
    """Returns the address of a new Valkey or Redis. Downloads Valkey if neither is installed."""
    prefix = ROOT / "target/tools/valkey-server"
    program = shutil.which("valkey-server") or shutil.which("redis-server") or prefix / "bin/valkey-server"
    if not Path(program).exists():
        if not shutil.which("micromamba"):
            advice = "put valkey-server, redis-server or micromamba on the PATH"
            if not {"valkey", "all"} & set(os.environ.get("CI_MAY_SKIP", "all").split()):
                pytest.fail(f"{advice}, or add `valkey` to CI_MAY_SKIP")
            pytest.skip(advice)
        run("micromamba", "create", "--yes", "--quiet", "--channel", "conda-forge", "--prefix", prefix, "valkey-server")
    port, bus = free_ports(2)
    options = ["--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    if is_cluster:
        options += ["--cluster-enabled", "yes", "--cluster-port", str(bus), "--cluster-config-file", f"{port}.conf"]
    start(program, *options).expect("(?i)ready to accept connections")
    return f"redis://127.0.0.1:{port}"


def test_from_csv(cluster):
    follow("users.csv")


def test_from_json(cluster):
    follow("orders.json")
    with fulcrum.connect() as db:
        assert db.keyspace("orders").get(("total", "ada", 10)).value == b"9.50"


def test_from_postgresql(cluster):
    follow("dump.sql")


def test_from_etcd(cluster, start, monkeypatch):
    url = start_etcd(start)

    def call(path, **fields):
        body = json.dumps(fields, default=lambda data: base64.b64encode(data).decode())
        return json.load(urllib.request.urlopen(f"{url}/v3/{path}", body.encode()))

    puts = [{"request_put": {"key": key, "value": value}} for key, value in DATA.items()]
    for first in range(0, len(puts), 1000):
        call("kv/txn", success=puts[first : first + 1000])
    began = time.time()
    call("kv/put", key=b"leader", value=b"a", lease=call("lease/grant", TTL=HOUR)["ID"])

    monkeypatch.setenv("ETCDCTL_ENDPOINTS", url)
    call("kv/put", key=b"huge", value=bytes(2**20 + 1))
    assert "left out b'huge': value is above 1 MiB" in failure_of("from_etcd.py")
    assert not list(Path().glob("etcd.jsonl*"))
    assert "was not written" not in failure_of("from_etcd.py", "--keep-going")
    call("kv/deleterange", key=b"huge")
    os.remove("etcd.jsonl.gz")

    call("auth/user/add", name="root", password="se:cret")
    call("auth/user/grant", user="root", role="root")
    call("auth/enable")
    assert "was not written" in failure_of("from_etcd.py") and not Path("etcd.jsonl.gz").exists()
    monkeypatch.setenv("ETCDCTL_USER", "root:se:cret")

    assert f"copied {len(DATA) + 1:,}, left out 0" in follow("from_etcd.py")
    assert Path("etcd.jsonl.gz").stat().st_mode & 0o077 == 0
    assert_copied("config", DATA | {b"leader": b"a"}, {b"leader"}, began)


@pytest.fixture
def source(start, monkeypatch):
    monkeypatch.setenv("REDIS_URL", start_redis(start))
    return redis.from_url(os.environ["REDIS_URL"])


def test_from_redis(cluster, source):
    many = [b"\xfe%d" % number for number in range(1500)]
    source.mset(DATA)
    source.hset("user:7", mapping={"name": b"\xff", "": ""})
    source.hset("wide", mapping={name: name for name in many})
    source.sadd(b"\xfftags", *many)
    source.zadd("scores", {"ada": 1.5, "bob": 7, "eve": "-inf"})
    source.rpush("jobs", *many)
    expected = DATA | {b"{user:7}#name": b"\xff", b"{user:7}#": b""}
    expected |= {b"{scores}#ada": b"1.5", b"{scores}#bob": b"7", b"{scores}#eve": b"-inf"}
    for index, name in enumerate(many):
        expected |= {b"{wide}#" + name: name, b"{\xfftags}#" + name: b"", b"{jobs}#%010d" % index: name}

    began = time.time()
    source.expire("user:7", HOUR)
    source.expire("empty", HOUR)
    expiring = {b"empty", b"{user:7}#name", b"{user:7}#"}
    if "hexpire" in source.command():
        source.hexpire("user:7", 2 * HOUR, "name")
        source.hexpire("wide", HOUR, many[7])
        expiring.add(b"{wide}#" + many[7])

    output = follow("from_redis.py")
    assert f"copied {len(expected):,}, left out 0" in output and "{user:7}#name" in output
    assert_copied("cache", expected, expiring, began)


def test_the_report_names_each_database_and_omission(source):
    source.xadd("events", {"a": "b"})
    source.hset("h", mapping={"small": "1", "huge": bytes(2**20 + 1)})
    source.mset({"": "1", "k" * 4097: "1", "huge": bytes(2**21), "{h}#small": "2", "{free}#small": "3", "other": "4"})
    source.move("other", 11)

    output = failure_of("from_redis.py")
    assert "redis-0.jsonl.gz: copied 2, left out 6" in output and "redis-11.jsonl.gz: copied 1, left out 0" in output
    assert all(f"left out b'{key}'" in output for key in ["events", "{h}#huge", "", "huge", "{h}#small"])
    assert [path.name for path in Path().glob("redis-*")] == ["redis-11.jsonl.gz"]


def test_hashes_share_round_trips(source):
    source.eval("for n = 1, 3000 do redis.call('HSET', n, 'field', n) end", 0)
    assert "3,000 copied: hash fields" in run("python3", ROOT / "examples/python/from_redis.py")
    assert source.info("stats")["total_reads_processed"] < 300


def test_a_cluster_is_copied_whole_and_a_tag_stays_in_one_group(cluster, start, monkeypatch):
    urls = [start_redis(start, is_cluster=True) for _ in range(2)]
    nodes = [redis.from_url(url) for url in urls]
    for half, node in enumerate(nodes):
        node.execute_command("CLUSTER", "ADDSLOTSRANGE", half * 8192, half * 8192 + 8191)
    ports = nodes[1].config_get("*port")
    nodes[0].execute_command("CLUSTER", "MEET", "127.0.0.1", ports["port"], ports["cluster-port"])
    deadline = time.monotonic() + TIMEOUT
    while any(node.cluster("INFO")["cluster_state"] != "ok" for node in nodes):
        assert time.monotonic() < deadline
        time.sleep(0.05)

    source = redis.RedisCluster(url=urls[0])
    source.mset_nonatomic({"name:{ada}": "ada", "{ada}.mail": "ada"})
    tags = dict.fromkeys(["ada", "{ada}", "{ada}#a", "{ada}%23a", "cart:{ada}:{x}"], "ada")
    tags |= {name: name for name in ["", "0x", "}", "{", "{}", "{}{ada}", "a}b", "user:7"]}
    for name, tag in tags.items():
        source.hset(name, mapping=dict.fromkeys(["b", "a#b", "{c}", "}"], tag))
    assert all(node.dbsize() for node in nodes)

    monkeypatch.setenv("REDIS_URL", urls[0])
    follow("from_redis.py")
    with fulcrum.connect() as db:
        cache = db.keyspace("cache")
        places = [(row.value, cache.get(row.key).receipt.message.group) for row in cache.scan()]
    assert len(places) == 2 + 4 * len(tags)
    assert len(set(places)) == len(set(tags.values()))
