"""Reads the commands of docs/guides/setup.md, and runs them in a test."""

import json
import re
import subprocess
import tempfile
import time
import unittest
from pathlib import Path

PROJECT = Path(__file__).resolve().parents[3]
PAGE = (PROJECT / "docs/guides/setup.md").read_text()
TIMEOUT = 60


def commands_of(heading):
    """Returns the commands in a section of the page."""
    section = PAGE.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    blocks = re.findall(r"```console\n(.*?)```", section, re.DOTALL)
    return [command.strip() for block in blocks for command in re.split(r"(?m)^ *\$ ", block)[1:]]


class PageTest(unittest.TestCase):
    """The reader's computer. A subclass provides the machines, and `logs()` for failure messages."""

    timeout = TIMEOUT
    env = None

    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        # What the page has loaded into the shell.
        self.prelude = ""

    def start_services(self):
        """Called after each command of the page, for machines without a service manager."""

    def has_crashed(self):
        """Returns whether a service has ended that nothing will restart."""
        return False

    def shell(self, command):
        return subprocess.run(["bash", "-ec", self.prelude + command], cwd=self.folder, env=self.env,
                              stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=self.timeout)

    def succeeds(self, command):
        result = self.shell(command)
        self.assertEqual(result.returncode, 0, f"{command}\n{result.stderr}\n{self.logs()}")
        return result.stdout

    def fails(self, command, words):
        result = self.shell(command)
        self.assertNotEqual(result.returncode, 0, command)
        self.assertIn(words, result.stderr)

    def until(self, what, condition):
        end = time.monotonic() + self.timeout
        while not condition():
            if time.monotonic() > end or self.has_crashed():
                self.fail(f"gave up waiting until {what}\n{self.logs()}")
            time.sleep(0.3)

    def reachable_nodes(self):
        status = json.loads(self.shell("fulcrum status -o json").stdout or "{}")
        return sum(node["reachable"] for node in status.get("nodes", []))

    def follow(self, heading, nodes=None):
        """Runs the commands of a section. `fulcrum status` must come to show this number of nodes."""
        for command in commands_of(heading):
            if command == "fulcrum status":
                self.until(f"{nodes} nodes are up", lambda: self.reachable_nodes() == nodes)
            # The long deadline allows for a busy machine.
            self.succeeds(re.sub(r"^(fulcrum .*)", r"\1 --deadline 30s", command))
            if command.startswith(". "):
                self.prelude += command + "\n"
            self.start_services()
