"""Machines for the tests of the guides. Each is a folder and a loopback address.

`commands.sh` replaces SSH, apt and systemd. The first argument of a test is the folder with the programs.
"""

import os
import random
import re
import shutil
import socket
import ssl
import sys
import unittest
from pathlib import Path

from page import PROJECT, TIMEOUT, PageTest

PROGRAMS = Path(sys.argv.pop(1)).resolve()
ETCD = shutil.which(os.environ.get("FULCRUM_ETCD", "etcd"), path=f"{os.environ['PATH']}:{PROJECT}/target/etcd/usr/bin")
# The ports are fixed, so concurrent runs need different addresses.
NETWORK = f"127.{random.randrange(1, 255)}.{random.randrange(255)}"


class LoopbackTest(PageTest):
    def setUp(self):
        super().setUp()
        self.machines = self.folder / "machines"
        self.services = {}
        self.addCleanup(self.kill_services)

        tools = self.folder / "bin"
        tools.mkdir()
        for name in ("scp", "ssh", "systemctl", "apt-get", "nproc", "getconf"):
            (tools / name).symlink_to(PROJECT / "tests/end-to-end/setup/commands.sh")
        (tools / "etcd").symlink_to(Path(ETCD).resolve())
        (tools / "etcdctl").symlink_to(Path(ETCD).resolve().with_name("etcdctl"))
        (self.folder / "fulcrum.deb").touch()
        self.env = {"PATH": f"{tools}:{PROGRAMS}:{os.environ['PATH']}", "MACHINES": str(self.machines)}

    def shell(self, command):
        return super().shell(re.sub(r"\bdb(\d)", rf"{NETWORK}.\1", command))

    def has_crashed(self):
        return any(process.poll() is not None for process in self.services.values())

    def logs(self):
        return "\n".join(f"{log}:\n{log.read_text(errors='replace')[-1000:]}" for log in self.services)

    def kill_services(self):
        while self.services:
            _, process = self.services.popitem()
            process.kill()
            process.wait()

    def connect(self, host, port, authority, identity):
        """Opens a TLS connection with files of the directory `cluster`."""
        cluster = self.folder / "cluster"
        context = ssl.create_default_context(cafile=cluster / f"authority/{authority}.pem")
        if identity:
            context.load_cert_chain(cluster / f"{identity}.pem", cluster / f"{identity}.key")
        return context.wrap_socket(socket.create_connection((host, port), TIMEOUT), server_hostname=host)

    def etcd_accepts(self, port, identity):
        try:
            with self.connect(f"{NETWORK}.1", port, "etcd-ca", identity) as connection:
                connection.sendall(b"GET /version HTTP/1.0\r\n\r\n")
                return b"200 OK" in connection.recv(100)
        except OSError:
            return False


def main():
    """Exits with 3 if the test cannot run here."""
    if sys.platform != "linux" or not ETCD:
        print("skipped: the test needs Linux and etcd")
        sys.exit(3)
    unittest.main()
