"""Wrote this folder with the programs of commit e08c9a96: `write.py FOLDER_OF_THE_PROGRAMS`. Never change its output.

`full` is a single backup, and `series` has one chain. `expected.json` has the exports and options of that build.
"""

import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
FULCRUM = str(Path(sys.argv[1]).resolve() / "fulcrum")
YEAR_2200_MS = 7_258_118_400_000
KEYSPACES = {
    "sync": "--groups 2 --min-in-sync 3 --max-bytes 5MB",
    "async": "--groups 1 --mode async --replication-factor 2 --fsync never",
    "raft": "--groups 1 --mode raft --delimiter :",
    "paxos": "--groups 1 --mode paxos --tombstone-retention 8m",
    "siblings": "--groups 1 --mode leaderless --write-quorum 3 --read-quorum 1",
    "counter": "--groups 1 --mode leaderless --conflicts counter",
    "latest": "--groups 1 --mode leaderless --conflicts last_writer_wins",
}


def run(line: str, given: str = "") -> str:
    command = [FULCRUM, "--router", router, "--deadline", "30s", *line.split()]
    return subprocess.run(command, cwd=HERE, input=given, stdout=subprocess.PIPE, text=True, check=True).stdout


def state() -> dict[str, Any]:
    """Returns the keyspaces without the values that have expired before any test."""
    keyspaces = {}
    for keyspace in json.loads(run("keyspace list -o json")):
        records = map(json.loads, run(f"export {keyspace['name']} --format jsonl").splitlines())
        lasting = [record for record in records if record.get("key") != "brief"]
        keyspaces[keyspace["name"]] = {"options": keyspace["options"], "records": lasting}
    return keyspaces


def await_moment() -> int:
    """Returns the time of the last change, once a later cut has been stored."""
    began_ms = time.time() * 1000
    while all(int(file.name.split("-")[0]) < began_ms + 2000 for file in HERE.glob("series/*/increments/*.idle")):
        time.sleep(0.1)
    return max((int(file.name.split("-")[0]) for file in HERE.glob("series/*/increments/*.changes")), default=0)


def fill() -> None:
    records = [{"key": f"key:{number}", "value": "first"} for number in range(3)]
    expiring = {"key_base64": "AP8=", "value": "", "expires_at_ms": YEAR_2200_MS}
    for name, options in KEYSPACES.items():
        run(f"keyspace create {name} {options}")
        if name != "counter":
            run(f"import {name} - --format jsonl", "".join(json.dumps(one) + "\n" for one in [*records, expiring]))
    run("put siblings key:0 sibling --blind")
    run("increment counter visits 41")
    run("put sync brief gone --ttl 20s")
    run("token create shop --right sync:read")


def follow() -> dict[str, Any]:
    await_moment()
    for name in ("sync", "async", "raft", "paxos"):
        run(f"put {name} key:0 second")
        run(f"delete {name} key:1")
    run("keyspace create copied --groups 1")
    run("put copied key second")
    run("keyspace alter sync --max-bytes 7MB")
    middle = {"at_ms": await_moment(), "keyspaces": state()}

    # The chain gets no data of a new leaderless keyspace.
    run("keyspace drop paxos --yes")
    run("txn run -", "put sync key:2 third\nput raft key:2 third\n")
    newest = {"keyspaces": state()}
    run("keyspace create unsaved --groups 1 --mode leaderless")
    await_moment()
    return {"middle": middle, "newest": newest}


with tempfile.TemporaryDirectory() as data:
    ports = ["--listen", "127.0.0.1:0", "--metrics-listen", "127.0.0.1:0"]
    processes = [subprocess.Popen([FULCRUM, "dev", *ports, "--data-dir", data, "-o", "json"], stdout=subprocess.PIPE)]
    try:
        assert processes[0].stdout
        router = json.loads(processes[0].stdout.readline())["router"]
        fill()
        run("backup create full")
        expected = {"full": {"keyspaces": state()}}
        continuous = [FULCRUM, "--router", router, "backup", "create", "series/", "--follow", "--every", "2s"]
        processes.append(subprocess.Popen(continuous, cwd=HERE))
        (HERE / "expected.json").write_text(json.dumps(expected | follow()) + "\n")
    finally:
        for process in reversed(processes):
            process.terminate()
            process.wait()
