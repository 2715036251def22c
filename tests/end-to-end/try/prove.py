#!/usr/bin/env python3
"""Proves that `fulcrum try` finds the planted bugs in `bugs`, and raises no false alarm.

Each bug must pass against `fulcrum dev`, and `try` must name its cause in 9 of 10 runs. With the variable FIXED, the
program has no bug, and must pass under `try`. So must the examples, in 3 times their time against `dev` plus 3 s.

`cargo xtask clients try` builds the packages, and runs this program with one run of each bug.
"""

import argparse
import json
import os
import random
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from fulcrum.testing import dev_cluster

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
# The kind of event and the keyspace that `try` must name.
BUGS = {
    "mail_in_transaction.py": ("repeated-transactions", "orders"),
    "weak_read_before_write.py": ("stale-reads", "limits"),
    "merge_drops_sibling.py": ("concurrent-writes", "carts"),
    "sum_without_snapshot.py": ("stale-reads", "bank"),
    "unfenced_write.ts": ("lost-locks", "billing"),
    "retry_after_unknown_outcome.ts": ("unknown-outcomes", "shop"),
    "retry_without_key/main.go": ("lost-responses", "limits"),
    "watch_without_token/main.go": ("broken-watches", "config"),
}
OPTIONAL_KINDS = ("lost-locks", "unknown-outcomes")
PYTHON_EXAMPLES = ("cart", "config_cache", "delete_tenant", "job_queue", "lock", "orders", "rate_limiter", "report")
EXAMPLES = [
    *(f"python/{name}.py" for name in PYTHON_EXAMPLES),
    *(
        f"{language}/{name}.{ending}"
        for language, ending in [("typescript", "ts"), ("rust", "rs")]
        for name in ("lock", "orders")
    ),
]
RUN_WITHIN = 600


def build(source, folder):
    """Returns the command that runs a program."""
    if source.suffix == ".py":
        return [sys.executable, source]
    if source.suffix == ".rs":
        return [Path(shutil.which("fulcrum")).parent / "examples" / source.stem]
    if source.suffix == ".go":
        program = folder / source.parent.name
        subprocess.run(["go", "build", "-o", program, source], cwd=ROOT / "clients/go", check=True)
        return [program]
    program = folder / f"{source.stem}.mjs"
    esbuild = ROOT / "clients/typescript/node_modules/.bin/esbuild"
    subprocess.run([esbuild, source, f"--outfile={program}", "--log-level=warning"], check=True)
    return ["node", program]


def timed(command, **variables):
    began = time.monotonic()
    ended = subprocess.run(
        command, env=os.environ | variables, capture_output=True, text=True, timeout=RUN_WITHIN, check=False
    )
    return ended, time.monotonic() - began


def against_dev(command):
    with dev_cluster() as router:
        return timed(command, FULCRUM_ROUTER=router)


def under_try(command, flags, **variables):
    seed = str(random.randrange(1_000_000))
    return timed(["fulcrum", "try", "-o", "json", "--seed", seed, *flags, "--", *command], **variables)


def passes(command, flags, runs, **variables):
    """Returns the times of the runs that have passed under `try`."""
    times = []
    for _ in range(runs):
        ended, took = under_try(command, [*flags, "--runs", "1"], **variables)
        if ended.returncode == 0:
            times.append(took)
        else:
            print(ended.stderr, ended.stdout)
    return times


def prove_bug(name, command, runs, is_quick):
    kind, keyspace = BUGS[name]
    flags = ["--with", kind] if kind in OPTIONAL_KINDS else []
    found = 0
    # A busy machine can expose a bug on a calm cluster too. Only the full proof measures how often the search fails.
    for _ in range(3 if is_quick else runs):
        ended, _ = under_try(command, flags)
        cause = json.loads(ended.stdout or "{}").get("cause", {})
        if (cause.get("kind"), cause.get("keyspace")) != (kind, keyspace):
            print(ended.stderr, ended.stdout)
            continue
        found += 1
        if is_quick:
            print(f"{name}: found")
            return True
    if is_quick:
        return False

    is_hidden = any(against_dev(command)[0].returncode == 0 for _ in range(3))
    fixed = len(passes(command, flags, runs, FIXED="1"))
    print(f"{name}: passes against dev: {is_hidden}; found in {found} of {runs}; fixed, passes {fixed} of {runs}")
    return is_hidden and found >= 0.9 * runs and fixed == runs


def prove_example(name, command, runs):
    ended, usual = against_dev(command)
    times = passes(command, [], runs)
    median = statistics.median(times or [0])
    print(
        f"{name}: passes {len(times)} of {runs}; {usual:.1f} s against dev; "
        f"under try, median {median:.1f} s, longest {max(times, default=0):.1f} s"
    )
    return ended.returncode == 0 and len(times) == runs and median <= 3 * usual + 3


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--bug-runs", type=int, default=10)
    parser.add_argument("--example-runs", type=int, default=20)
    parser.add_argument("--quick", action="store_true", help="only find each bug once")
    parser.add_argument("--skip", action="append", default=[], help="omit the programs whose path has this text")
    parser.add_argument("only", nargs="*", help="run only the programs whose path has one of these texts")
    args = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)

    def selected(names):
        wanted = [name for name in names if not args.only or any(text in name for text in args.only)]
        return [name for name in wanted if not any(text in name for text in args.skip)]

    results = {}
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        (folder / "node_modules").mkdir()
        (folder / "node_modules/fulcrum-client").symlink_to(ROOT / "clients/typescript")
        for name in selected(BUGS if args.bug_runs else []):
            results[name] = prove_bug(name, build(HERE / "bugs" / name, folder), args.bug_runs, args.quick)
        for name in selected(EXAMPLES if args.example_runs and not args.quick else []):
            results[name] = prove_example(name, build(ROOT / "examples" / name, folder), args.example_runs)

    failed = [name for name, has_passed in results.items() if not has_passed]
    if failed or not results:
        sys.exit(f"failed: {', '.join(failed) or 'no program was selected'}")


if __name__ == "__main__":
    main()
