#!/usr/bin/env python3
"""Proves that `fulcrum try` finds the planted bugs in `bugs`, and raises no false alarm.

Each bug must pass against `fulcrum dev`, and `try` must name its cause in 9 of 10 runs. With the variable FIXED, the
program has no bug, and must pass under `try`. So must the examples, in 3 times their time against `dev` plus 3 s.

`cargo xtask clients try` builds the packages, and runs this program with `--quick`.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from fulcrum.testing import dev_cluster

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
# The kind of event and the keyspace that `try` must name.
BUGS = {
    "mail_in_transaction.py": ("repeated-transactions", "orders"),
    "weak_read_before_write.py": ("stale-reads", "limits"),
    "merge_drops_sibling.py": ("concurrent-writes", "carts"),
    "weak_scan_for_a_sum.py": ("stale-reads", "bank"),
    "unfenced_write.ts": ("lost-locks", "billing"),
    "retry_after_unknown_outcome.ts": ("unknown-outcomes", "shop"),
    "retry_without_key/main.go": ("lost-responses", "limits"),
    "watch_without_token/main.go": ("broken-watches", "config"),
}
OPTIONAL_KINDS = ("lost-locks", "unknown-outcomes")
PYTHON_EXAMPLES = (
    "cart",
    "config_cache",
    "delete_tenant",
    "feed",
    "job_queue",
    "leaderboard",
    "lock",
    "orders",
    "rate_limiter",
    "report",
)
EXAMPLES = [
    *(f"python/{name}.py" for name in PYTHON_EXAMPLES),
    *("typescript/job-queue.ts", "typescript/lock.ts", "typescript/orders.ts", "rust/lock.rs", "rust/orders.rs"),
]
RUN_WITHIN = 600
# One run against `dev` accompanies this many runs of an example, so that both meet the same load of the machine.
RUNS_PER_COMPARISON = 5

Command = list[str | Path]


@dataclass
class Run:
    has_passed: bool
    seconds: float
    stdout: str
    stderr: str


def build(source: Path, folder: Path) -> Command:
    """Returns the command that runs a program."""
    if source.suffix == ".py":
        return [sys.executable, source]
    if source.suffix == ".rs":
        return [Path(shutil.which("fulcrum") or sys.exit("put fulcrum on the PATH")).parent / "examples" / source.stem]
    if source.suffix == ".go":
        program = folder / source.parent.name
        subprocess.run(["go", "build", "-o", program, source], cwd=ROOT / "clients/go", check=True)
        return [program]
    program = folder / f"{source.stem}.mjs"
    esbuild = ROOT / "clients/typescript/node_modules/.bin/esbuild"
    subprocess.run([esbuild, source, f"--outfile={program}", "--log-level=warning"], check=True)
    return ["node", program]


def timed(command: Command, **variables: str) -> Run:
    began = time.monotonic()
    ended = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, timeout=RUN_WITHIN)
    return Run(ended.returncode == 0, time.monotonic() - began, ended.stdout, ended.stderr)


def against_dev(command: Command) -> Run:
    """The time does not include the start of the cluster."""
    with dev_cluster() as router:
        return timed(command, FULCRUM_ROUTER=router)


def under_try(command: Command, flags: list[str], **variables: str) -> Run:
    return timed(["fulcrum", "try", "-o", "json", *flags, "--", *command], **variables)


def count_passes(runs: list[Run]) -> int:
    """Prints the output of the other runs."""
    for run in runs:
        if not run.has_passed:
            print(run.stderr, run.stdout)
    return sum(run.has_passed for run in runs)


def flags_of(bug: str) -> list[str]:
    kind, _ = BUGS[bug]
    return ["--with", kind] if kind in OPTIONAL_KINDS else []


def is_found(bug: str, command: Command) -> bool:
    run = under_try(command, flags_of(bug))
    cause = json.loads(run.stdout or "{}").get("cause", {})
    if (cause.get("kind"), cause.get("keyspace")) == BUGS[bug]:
        return True
    print(run.stderr, run.stdout)
    return False


def find_once(bug: str, command: Command) -> bool:
    # A busy machine can expose a bug on a calm cluster too. Only the full proof measures how often the search fails.
    has_found = any(is_found(bug, command) for _ in range(3))
    print(f"{bug}: {'found' if has_found else 'not found'}")
    return has_found


def prove_bug(bug: str, command: Command, runs: int) -> bool:
    hidden = count_passes([against_dev(command) for _ in range(runs)])
    found = sum(is_found(bug, command) for _ in range(runs))
    fixed = count_passes([under_try(command, [*flags_of(bug), "--runs", "1"], FIXED="1") for _ in range(runs)])
    print(
        f"{bug}: of {runs} runs, {hidden} pass against dev, try names the cause in {found}, and {fixed} pass if fixed"
    )
    return min(hidden, found) >= 0.9 * runs and fixed == runs


def prove_example(name: str, command: Command, runs: int) -> bool:
    usual, tried = [], []
    for number in range(runs):
        if number % RUNS_PER_COMPARISON == 0:
            usual.append(against_dev(command))
        tried.append(under_try(command, ["--runs", "1"]))

    passes = count_passes(tried)
    dev_median, try_median = (median(run.seconds for run in some) for some in (usual, tried))
    print(
        f"{name}: {passes} of {runs} runs pass; median {dev_median:.1f} s against dev, "
        f"{try_median:.1f} s under try; longest {max(run.seconds for run in tried):.1f} s"
    )
    return count_passes(usual) == len(usual) and passes == runs and try_median <= 3 * dev_median + 3


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--bug-runs", type=int, default=10)
    parser.add_argument("--example-runs", type=int, default=20)
    parser.add_argument("--quick", action="store_true", help="only find each bug once")
    parser.add_argument("--skip", action="append", default=[], help="omit the programs whose path has this text")
    parser.add_argument("only", nargs="*", help="run only the programs whose path has one of these texts")
    args = parser.parse_args()

    def selected(names: Iterable[str]) -> list[str]:
        wanted = [name for name in names if not args.only or any(text in name for text in args.only)]
        return [name for name in wanted if not any(text in name for text in args.skip)]

    results = {}
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        (folder / "node_modules").mkdir()
        (folder / "node_modules/fulcrum-client").symlink_to(ROOT / "clients/typescript")
        for bug in selected(BUGS if args.bug_runs else []):
            command = build(HERE / "bugs" / bug, folder)
            results[bug] = find_once(bug, command) if args.quick else prove_bug(bug, command, args.bug_runs)
        for name in selected(EXAMPLES if args.example_runs and not args.quick else []):
            results[name] = prove_example(name, build(ROOT / "examples" / name, folder), args.example_runs)

    failed = [name for name, has_passed in results.items() if not has_passed]
    if failed or not results:
        sys.exit(f"failed: {', '.join(failed) or 'no program was selected'}")


if __name__ == "__main__":
    main()
