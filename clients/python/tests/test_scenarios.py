"""Runs the scenarios that all packages share. `internals/packages.md` describes their format."""

import asyncio
import json
import os
import time
from pathlib import Path
from typing import Any

import pytest
from support import break_lock, done, transact

import fulcrum

FILE = json.loads((Path(__file__).parents[2] / "scenarios.json").read_text(encoding="utf-8"))
Step = dict[str, Any]


@pytest.fixture(scope="session")
def keyspaces(fulcrum_db: fulcrum.Client) -> None:
    for flavour in ("sync", "asyncio"):
        for name, options in FILE["keyspaces"].items():
            fulcrum_db.create_keyspace(f"{flavour}-{name}", **options)


@pytest.mark.usefixtures("keyspaces")
@pytest.mark.parametrize("name", FILE["scenarios"])
async def test_scenario(name: str, flavour: str, connect: Any) -> None:
    await Scenario(flavour, [await connect(), await connect()]).run(FILE["scenarios"][name])


def text(row: fulcrum.Row | None) -> str | None:
    return row.value.decode() if row else None


def is_whole(pages: list[fulcrum.Batch[Any]]) -> bool:
    return all(receipt.whole for page in pages for receipt in page.receipts)


def expiry_of(result: Any) -> Step:
    return {"expires": bool(result.expires_at_ms), "expires_at_ms": result.expires_at_ms}


def event_text(change: Any) -> str:
    ttl = f"for {change.expires_at_ms - change.time_ms} ms" if change.kind == "put" and change.expires_at_ms else ""
    return f"{change.kind} {change.key.decode()} {change.value.decode()} {ttl}".strip()


def options_of(step: Step) -> dict[str, Any]:
    names = ("prefix", "start", "end", "after", "limit", "reverse", "keys_only", "blind", "at_least", "by", "accept")
    options = {name: step[name] for name in (*names, "at_most", "keep_expiry", "allow_torn") if name in step}
    if "ttl_ms" in step:
        options["ttl"] = step["ttl_ms"] / 1000
    if "within_ms" in step:
        options["within"] = step["within_ms"] / 1000
    if must := step.get("if"):
        options |= {f"if_{must}": True} if isinstance(must, str) else {"if_version": must}
    if level := step.get("level"):
        options |= {"level": level} if isinstance(level, str) else {"max_stale": level / 1000}
    return options


def matches(result: Step, expected: Step) -> bool:
    def holds(actual: Any, wanted: Any) -> bool:
        return bool(actual > wanted["above"] if isinstance(wanted, dict) else actual == wanted)

    is_expected = "error" in expected or "error" not in result
    return is_expected and all(name in result and holds(result[name], wanted) for name, wanted in expected.items())


class Scenario:
    def __init__(self, flavour: str, clients: list[Any]) -> None:
        self.flavour, self.clients = flavour, clients
        self.saved: dict[str, Step] = {}
        self.named: dict[str, Any] = {}

    async def run(self, steps: list[Step], t: Any = None) -> None:
        for written in steps:
            step, deadline = self.resolve(written), time.monotonic() + 30
            while not matches(result := await self.result(step, t), step.get("expect", {})):
                assert step.get("eventually") and time.monotonic() < deadline, f"{step} returned {result}"
                await asyncio.sleep(0.02)
            self.saved[step.get("save", "")] = result

    def resolve(self, value: Any) -> Any:
        if isinstance(value, dict):
            return {name: self.resolve(field) for name, field in value.items()}
        if isinstance(value, str) and value.startswith("$"):
            name, field = value[1:].split(".")
            return self.saved[name][field]
        return value

    async def result(self, step: Step, t: Any) -> Step:
        db = self.clients[step.get("client", 1) - 1]
        keyspace = db.keyspace(f"{self.flavour}-{step.get('in', 'main')}")
        if t and not step.get("plain"):
            return await self.call_in_transaction(step, t, keyspace)
        try:
            return await self.call(step, db, keyspace)
        except fulcrum.ConditionFailedError as error:
            return {"applied": False, "lock_lost": False, "version": error.current_version, **expiry_of(error)}
        except fulcrum.LeaseLostError as error:
            return {"applied": not error.nothing_applied, "lock_lost": True}
        except fulcrum.FulcrumError as error:
            return {"error": error.code, "nothing_applied": error.nothing_applied, "message": str(error)}

    async def call_in_transaction(self, step: Step, t: Any, keyspace: Any) -> Step:
        if step["do"] == "fence":
            t.fence(self.named[step["name"]])
            return {}
        options = options_of(step)
        if step["do"] == "append":
            t.append(keyspace, value=step["value"], **options)
            return {}
        arguments = [step[name] for name in ("key", "value") if name in step]
        if must := {name: options.pop(name) for name in list(options) if name.startswith("if_")}:
            t.require(keyspace, step["key"], **must)
        result = await done(getattr(t, step["do"])(keyspace, *arguments, **options))
        if step["do"] == "delete_range":
            return {"deleted": result}
        return self.describe(step, result) if step["do"] == "scan" else {"value": text(result)}

    async def call(self, step: Step, db: Any, keyspace: Any) -> Step:
        match step["do"]:
            case "transaction":
                return await self.transaction(step, db)
            case "snapshot":
                names = [f"{self.flavour}-{name}" for name in step["keyspaces"]]
                self.named[step["name"]] = await done(db.snapshot(*names))
                return {}
            case "ensure_keyspace":
                await done(db.create_keyspace(keyspace.name, exist_ok=True, **step["options"]))
                return {}
            case "put_many" if "size" in step:
                await done(
                    keyspace.put_many({k: value.ljust(step["size"], ".") for k, value in step["values"].items()})
                )
                return {}
            case "get_many" if "size" in step:
                rows = await done(keyspace.get_many(step["keys"]))
                assert all(len(row.value) == step["size"] for row in rows if row)
                return {"values": [row and row.value.decode().rstrip(".") for row in rows], "whole": is_whole([rows])}
            case "close":
                await done(self.named[step["name"]].close())
                return {}
            case "update":
                add = step["add"].encode()
                await done(keyspace.update(step["key"], lambda values: b"+".join(sorted([*values, add]))))
                return {}
            case "unlock":
                await done(self.named[step["name"]].release())
                return {}
            case "break_lock":
                await break_lock(keyspace.name, step["key"])
                return {}
            case "lock" if "holder" in step:
                return self.describe(step, await done(keyspace.lock(step["key"], holder=step["holder"])))
            case "watch":
                watch = keyspace.watch(step["prefix"], include_current=True)
                self.named[step["name"]] = watch if self.flavour == "sync" else await watch.__aenter__()
                return {}
            case "events":
                changes = [await done(self.named[step["name"]].poll(30)) for _ in range(step["count"])]
                return {"events": list(map(event_text, changes))}
            case "append":
                appended = await done(keyspace.append(value=step["value"], **options_of(step)))
                return {"key": appended.key.decode(), "version": appended.version}
            case "append_many":
                keys = await done(keyspace.append_many(values=step["values"], **options_of(step)))
                return {"keys": [key.decode() for key in keys]}
            case "follow":
                self.named[step["name"]] = keyspace.follow(**options_of(step))
                return {}
            case "rows":
                advance: Any = next if self.flavour == "sync" else anext
                return self.describe(
                    step, [await done(advance(self.named[step["name"]])) for _ in range(step["count"])]
                )
        arguments = [step[name] for name in ("key", "value", "keys", "values") if name in step]
        if "snapshot" in step:
            read = getattr(self.named[step["snapshot"]], step["do"])
            return self.describe(step, await done(read(keyspace, *arguments, **options_of(step))))
        if step["do"] == "scan":
            scan = keyspace.scan(**options_of(step)).pages()
            pages = list(scan) if self.flavour == "sync" else [page async for page in scan]
            return {**self.describe(step, [row for page in pages for row in page]), "whole": is_whole(pages)}
        return self.describe(step, await done(getattr(keyspace, step["do"])(*arguments, **options_of(step))))

    def describe(self, step: Step, result: Any) -> Step:
        match step["do"]:
            case "get" if result:
                asked = result.receipt.message.asked.bounded_ms or result.receipt.asked
                found = {"value": text(result), "version": result.version, **expiry_of(result)}
                return {**found, "mode": result.receipt.mode, "asked": asked, "lowered": result.receipt.lowered}
            case "get":
                return {"value": None}
            case "put" | "delete":
                copies = len(result.receipt.acknowledged_by)
                return {**vars(result), "applied": True, "mode": result.receipt.mode, "copies": copies}
            case "increment":
                return {"applied": True, "counter": result, **expiry_of(result)}
            case "get_many":
                return {"values": [text(row) for row in result], "whole": is_whole([result])}
            case "scan" | "rows":
                return {"keys": [row.key.decode() for row in result], "values": [text(row) for row in result]}
            case "touch":
                return {"exists": result}
            case "count":
                return {"count": result}
            case "delete_range":
                return {"deleted": result.deleted}
            case "siblings":
                values = sorted(value.decode() for value in result.values)
                return {"values": values, "written_at_ms": result.siblings[0].written_at_ms}
            case "held_lock":
                is_default = result and result.holder.endswith(f":{os.getpid()}")
                return {"token": result and result.token, "has_default_holder": is_default}
            case "locks":
                return {"keys": [lock.key.decode() for lock in result], "holders": [lock.holder for lock in result]}
            case "lock" | "try_lock":
                self.named[step["name"]] = result
                return {"acquired": result is not None, "token": result and result.token}
        return {}

    async def transaction(self, step: Step, db: Any) -> Step:
        async def attempt(t: Any) -> Step:
            await self.run(step["steps"], t)
            if t.attempt == 1:
                with fulcrum.outside_transaction():
                    await self.run(step.get("meanwhile", []))
            return {"applied": True, "attempts": t.attempt, "appended_keys": t.appended_keys}

        result = dict(await transact(db, attempt))
        return result | {"appended_keys": [key.decode() for key in result["appended_keys"]]}
