#!/usr/bin/env python3
"""Follows docs/guides/setup.md with real processes. Usage: tests/end-to-end/setup/run.py target/debug"""

import re
import ssl
import subprocess

from loopback import NETWORK, LoopbackTest, main
from page import PROJECT, commands_of

PACKAGED_UNIT = (PROJECT / "deploy/packages/fulcrum.service").read_text()


class Page(LoopbackTest):
    def start_services(self):
        """Runs the `ExecStart` of each unit that `install.sh` has started, unless it runs already."""
        for units in self.machines.glob("*/units"):
            root = units.parent
            for unit in units.read_text().split():
                log = root / f"{unit}.log"
                if log not in self.services:
                    command = re.search(r"ExecStart=(.*)", self.unit_text(root, unit))[1].split()
                    with log.open("a") as file:
                        self.services[log] = subprocess.Popen(command, cwd=root, env=self.env, stdout=file, stderr=file)

    def unit_text(self, root, unit):
        installed = root / f"etc/systemd/system/{unit}.service"
        if installed.exists():
            return installed.read_text()
        service, _, index = unit.removeprefix("fulcrum-").partition("@")
        text = PACKAGED_UNIT.replace("@SERVICE@", service).replace("@ARGUMENTS@", f" --index {index}" if index else "")
        return text.replace("/etc/", f"{root}/etc/")

    def current_certificates(self):
        """Returns for each port of a machine whether it serves the certificate in the directory `cluster`."""
        host = f"{NETWORK}.1"
        for port, authority, name in [(2379, "etcd-ca", "etcd"), (2380, "etcd-ca", "etcd"),
                                      (7400, "ca", "service"), (7402, "ca", "service")]:
            expected = ssl.PEM_cert_to_DER_cert((self.folder / f"cluster/{host}/tls/{name}.pem").read_text())
            with self.connect(host, port, authority, f"{host}/tls/{name}") as connection:
                yield connection.getpeercert(binary_form=True) == expected

    def assert_is_secure(self):
        self.fails("unset FULCRUM_TOKEN_FILE; fulcrum get orders order/1001", "token")
        self.assertNotEqual(self.shell("unset FULCRUM_TLS_CERT FULCRUM_TLS_KEY; fulcrum status").returncode, 0)
        for port in (2379, 2380):
            self.assertTrue(self.etcd_accepts(port, f"{NETWORK}.2/tls/etcd"))
            self.assertFalse(self.etcd_accepts(port, "client/tls/client"))
            self.assertFalse(self.etcd_accepts(port, None))

        self.assertEqual(self.succeeds("find cluster shop-token -perm /077"), "")
        self.assertEqual(self.succeeds("find machines/*/etc/fulcrum -perm /027 ! -name machine"), "")
        self.assertEqual(self.succeeds("find machines -name '*ca.key' -o -name root-token"), "")

    def assert_mistakes_are_rejected(self):
        self.fails("fulcrum setup create cluster db1=a db2=b db3=c", "already exists")
        self.fails("fulcrum setup add cluster db4=b", "already has")
        self.fails("scp -r cluster/db1 root@db2: && ssh root@db2 'sh db1/install.sh'", "not for")
        self.succeeds("fulcrum setup create other db1=a db2=b db3=c")
        self.fails("scp -r other/db1 root@db1: && ssh root@db1 'sh db1/install.sh'", "another cluster")

    def test_a_put_takes_at_most_12_steps_even_without_loops(self):
        steps = [3 if command.startswith("for ") else 1 for command in commands_of("From nothing to a put")]
        self.assertLessEqual(sum(steps), 12)

    def test_the_commands_of_the_page_work(self):
        self.follow("From nothing to a put", nodes=6)
        self.follow("Connect an application")
        self.assert_is_secure()
        self.follow("Add a machine", nodes=8)

        # A renewal needs no restart, and keeps the settings of the machines.
        self.succeeds("cp -r cluster before; echo '# edited' >> machines/db1/etc/fulcrum/router.toml")
        self.follow("Renew the certificates")
        changed = self.shell("diff -rq before cluster").stdout.splitlines()
        self.assertEqual(len(changed), 2 * (4 * 2 + 1), "2 certificates per machine and the client's, with their keys")
        self.until("the new certificates are served", lambda: all(self.current_certificates()))
        self.succeeds("grep edited machines/db1/etc/fulcrum/router.toml")
        self.assert_mistakes_are_rejected()

        for command in commands_of("Replace the authorities"):
            self.succeeds(command)
            self.follow("Renew the certificates")
        self.fails("scp -r before/db1 root@db1: && ssh root@db1 'sh db1/install.sh'", "replaced authority")

        # After a restart, every connection uses the new certificates.
        self.kill_services()
        self.start_services()
        self.until("the key is readable", lambda: self.shell("fulcrum get orders order/1001").stdout.strip() == "paid")
        self.until("etcd accepts writes", lambda: self.shell("fulcrum placement set --rebuilds 3").returncode == 0)
        self.assertFalse(self.etcd_accepts(2379, f"../before/{NETWORK}.2/tls/etcd"))

    def test_the_installation_recommends_a_number_of_nodes_for_the_size_of_the_machine(self):
        self.succeeds("fulcrum setup create cluster db1=a db2=b db3=c --nodes-per-machine 2")

        def install(cores, memory_gib):
            return self.succeeds(f"export CORES={cores} MEMORY_GIB={memory_gib}; rm -rf machines; "
                                 "scp -r cluster/db1 root@db1:; ssh root@db1 'sh db1/install.sh'")

        for cores, memory_gib, nodes in [(1, 1, 1), (3, 8, 1), (5, 8, 3), (16, 64, 12), (16, 8, 6), (128, 512, 48)]:
            note = f"is 2, but {nodes} suits {cores} cores and {memory_gib * 1024} MiB"
            self.assertIn(note, install(cores, memory_gib))
        self.assertNotIn("note:", install(4, 8))

    def test_a_replaced_secret_reaches_all_folders(self):
        self.succeeds("fulcrum setup create cluster db1=a db2=b db3=c; echo new > cluster/authority/root-hash")
        self.succeeds("fulcrum setup renew cluster; fulcrum setup add cluster db4=a")
        self.assertEqual(self.succeeds("cat cluster/*/root-hash"), "new\n" * 5)


if __name__ == "__main__":
    main()
