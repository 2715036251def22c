"""Runs the commands and the code of the README, the tutorial and some guides.

`cargo xtask clients documents` runs these tests, with `fulcrum`, `buf` and the Python package installed.
"""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
TIMEOUT = 60
# `cargo xtask clients` has built and installed everything in its own way.
INSTALLS = ("cargo install ", "python3 -m venv ", ".venv/bin/pip install ", "source .venv/")


def blocks(page):
    """Returns the language and the text of each code block."""
    return re.findall(r"^```(\w+)\n(.*?)^```", (ROOT / page).read_text(), re.MULTILINE | re.DOTALL)


def pattern(shown):
    """Returns a regular expression for output that a page shows. It ignores what differs between runs."""
    varying = {
        # Both backups can acknowledge a write at once.
        r"(?<=raft write, durable on )\S+,": r"n\d\+n\d(?:\+n\d)?,",
        # A backup can finish its fsync before the primary. The receipt then lists it, and counts a round.
        r"(?<=async write, durable on )n\d,": r"n\d(?:\+n\d)*,",
        r"\.\.\.": r".*",
        r"\bn\d\b": r"n\d",
        r"(?<=version )\d+|(?<=index )\d+|(?<=epoch )\d+": r"\d+",
        r"[\d.]+ [µm]?s\b": r"[\d.]+ [µm]?s",
        # The router selects the replica of a bounded read. A busy primary proves its lease with a round.
        r"backup|heartbeat_ack|lease": r"\w+",
        r"0 rounds(?= in \d+ µs)": r"\d rounds?",
    }
    tokens = "|".join(f"({text})" for text in varying) + "|."
    replacements = list(varying.values())

    def replace(found):
        return replacements[found.lastindex - 1] if found.lastindex else re.escape(found[0])

    return re.sub(tokens, replace, shown.strip())


class Terminal:
    """A program that keeps running while the test reads its output."""

    def __init__(self, command, log):
        self.log, self.seen = log, 0
        with log.open("w") as output:
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, stderr=output, text=True)

    def expect(self, expression):
        """Waits for new output that matches."""
        deadline = time.monotonic() + TIMEOUT
        while True:
            has_ended = self.process.poll() is not None
            text = self.log.read_text()
            if found := re.compile(expression).search(text, self.seen):
                self.seen = found.end()
                return found
            assert not has_ended and time.monotonic() < deadline, f"no {expression!r} in:\n{text}"
            time.sleep(0.05)

    def type(self, line):
        print(line, file=self.process.stdin, flush=True)

    def close(self):
        self.process.kill()
        self.process.communicate()


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Returns a function that starts a program in a new terminal. All programs run in an empty folder."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")
    with ExitStack() as terminals:

        def start(*command):
            is_cluster = command[:2] == ("fulcrum", "dev")
            ports = ["--listen", "127.0.0.1:0", "--console-listen", "127.0.0.1:0"] if is_cluster else []
            terminal = Terminal([*command, *ports], tmp_path / f"{time.monotonic_ns()}.log")
            terminals.callback(terminal.close)
            if is_cluster:
                monkeypatch.setenv("FULCRUM_ROUTER", terminal.expect(r"FULCRUM_ROUTER=(\S+)\n")[1])
            return terminal

        yield start


def run(*command):
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=2 * TIMEOUT)
    assert done.returncode == 0, f"{command}:\n{done.stdout}"
    return done.stdout.strip()


def wait_for_replicas():
    """Waits until all 3 replicas of each group are in sync. A new keyspace accepts writes with fewer."""
    deadline = time.monotonic() + TIMEOUT
    while any(len(group["in_sync"]) < 3 for group in json.loads(run("fulcrum", "status", "-o", "json"))["groups"]):
        assert time.monotonic() < deadline, run("fulcrum", "status")
        time.sleep(0.05)


def tutorial_steps():
    """Yields each command with its output. Saves the programs. The command of a `text` block is `None`."""
    for language, text in blocks("docs/tutorial.md"):
        if language == "python":
            Path(text.split()[1]).write_text(text)
        elif language == "text":
            yield None, text.strip()
        else:
            steps = (step.partition("\n") for step in re.split(r"^\$ ", text, flags=re.MULTILINE)[1:])
            yield from ((line, shown) for line, _, shown in steps if not line.startswith(INSTALLS))


def test_the_tutorial_prints_what_it_shows(start):
    for line, shown in tutorial_steps():
        if line is None and shown.startswith(("kill", "restart")):
            cluster.type(f"{shown.split()[0]} {primary}")
            cluster.expect(f"{primary} is {'down' if shown.startswith('kill') else 'up'}")
        elif line is None:
            assert primary not in counter.expect(pattern(shown))[0]
            counter.process.send_signal(signal.SIGINT)
            counter.expect("applied exactly once")
        elif line.startswith("fulcrum dev"):
            cluster = start(*line.split())
            assert re.match(pattern(shown), cluster.log.read_text())
        elif line == "python count.py":
            counter = start(*line.split())
            primary = re.search(r"n\d", counter.expect(pattern(shown))[0])[0]
        else:
            output = run(*shlex.split(line))
            assert re.fullmatch(pattern(shown), output), f"$ {line}\n{output}"
    cluster.type("kill n9")
    cluster.expect("from n1 to n3")
    cluster.process.send_signal(signal.SIGINT)
    assert cluster.process.wait(TIMEOUT) == 0


def test_the_code_of_the_readme_runs(start):
    start("fulcrum", "dev")
    code = "".join(text for language, text in blocks("README.md") if language == "python")
    run(sys.executable, "-c", code[: code.index("written = ")])
    wait_for_replicas()
    program = start(sys.executable, "-c", code)
    program.expect(r"\d, \d, \d.\n9\n\d+\ncurrent \('order', 1001\) {'item': 'tea'}\n")
    run(sys.executable, "-c", code[: code.index("written = ")] + "shop.put(('order', 1002), 'milk')")
    program.expect(r"put \('order', 1002\) milk")

    program.process.send_signal(signal.SIGINT)
    assert program.process.wait(TIMEOUT) == 0
    assert program.log.read_text().endswith("milk\n")


def test_the_first_examples_of_the_guides_print_what_they_show(start):
    start("fulcrum", "dev")
    for guide in ["keyspaces", "transactions", "locks", "backup"]:
        _, example = blocks(f"docs/guides/{guide}.md")[0]
        for step in re.split(r"^\$ ", example, flags=re.MULTILINE)[1:]:
            line, _, shown = step.partition("\n")
            # A command may fail if the page shows its message.
            output = run("sh", "-c", f"{line}\ntrue" if shown else line)
            assert re.match(pattern(shown), output), f"$ {line}\n{output}"


def test_a_generic_client_can_follow_the_guide(start, monkeypatch):
    run("fulcrum", "cert", "dev", "--dir", "certs")
    start("fulcrum", "dev", "--tls", "certs", "--nodes", "1")
    monkeypatch.setenv("ENCRYPTED_ROUTER", os.environ["FULCRUM_ROUTER"])
    start("fulcrum", "dev")
    guide = "".join(text for language, text in blocks("docs/guides/clients/any.md") if language == "sh")
    # The client id is then older than any attempt of a transaction may be.
    run("sh", "-exc", f"{guide}sleep 35\norder")
