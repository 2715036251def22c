#!/usr/bin/env python3
"""Follows docs/guides/setup.md on four containers with systemd, SSH and apt, and then operates the services.

Usage: tests/end-to-end/setup/systemd.py target/packages/fulcrum_*.deb

Needs root, and Debian's packages `mmdebstrap`, `systemd-container`, `iproute2` and `openssh-client`. The first run
downloads Debian 12 to `target/setup`. The test has its own namespaces, so its containers, mounts and addresses end
with it. Exits with 3 if the test cannot run here.
"""

import os
import shutil
import signal
import subprocess
import sys
import unittest
from pathlib import Path

from page import PROJECT, PageTest

DEBIAN = PROJECT / "target/setup/debian"
CGROUPS = Path("/sys/fs/cgroup")
HOSTS = {f"db{number}": f"10.77.0.{number}" for number in range(1, 5)}
UNITS = "fulcrum-router fulcrum-shard-node@0 fulcrum-shard-node@1 fulcrum-etcd"


def download_debian():
    """The containers have no access to Debian's packages, so etcd waits in the cache of apt."""
    unfinished = DEBIAN.with_suffix(".new")
    shutil.rmtree(unfinished, ignore_errors=True)
    unfinished.parent.mkdir(parents=True, exist_ok=True)
    subprocess.run(["mmdebstrap", "--variant=apt", "--include=systemd-sysv,dbus,openssh-server,ca-certificates",
                    "--skip=cleanup/apt", '--aptopt=Acquire::Retries "0"',
                    '--customize-hook=chroot "$1" apt-get install -y --download-only etcd-server',
                    "bookworm", unfinished], check=True)
    unfinished.rename(DEBIAN)


class Systemd(PageTest):
    timeout = 180

    def setUp(self):
        super().setUp()
        self.containers = {}
        # The number of puts that `assert_serves` has made.
        self.puts = 0
        self.prepare_computer()
        self.addCleanup(self.remove_machines)
        for host in HOSTS:
            self.create_machine(host)
            self.boot(host)

    def prepare_computer(self):
        shutil.copy(PACKAGE, self.folder / "fulcrum.deb")
        self.env = {"PATH": f"{self.folder}/package/usr/bin:{os.environ['PATH']}"}
        addresses = "".join(f"{address} {host}\n" for host, address in HOSTS.items())
        (self.folder / "hosts").write_text(f"127.0.0.1 localhost\n{addresses}")
        (self.folder / "ssh_config").write_text(
            f"IdentityFile {self.folder}/key\nStrictHostKeyChecking no\nUserKnownHostsFile /dev/null\nLogLevel ERROR\n")
        self.succeeds(f"""
            dpkg-deb --raw-extract fulcrum.deb package
            ssh-keygen -q -t ed25519 -N '' -f key
            mount --bind hosts /etc/hosts
            mount --bind ssh_config /etc/ssh/ssh_config
            mount -t tmpfs tmpfs /run
            mount -t sysfs sysfs /sys
            mount -t cgroup2 cgroup2 {CGROUPS}
            ip link set lo up
            ip link add switch up type bridge
            ip address add 10.77.0.254/24 dev switch""")
        self.cgroup = CGROUPS / f"fulcrum-{self.folder.name}"

    def create_machine(self, host):
        (self.cgroup / host).mkdir(parents=True)
        # Debian's installer maps the name of a machine to 127.0.1.1.
        self.succeeds(f"""
            mkdir -p machines/{host}/{{root,upper,work}}
            cd machines/{host}
            mount -t overlay overlay -o lowerdir={DEBIAN},upperdir=upper,workdir=work root
            echo {host} > root/etc/hostname
            sed 's/{HOSTS[host]}/127.0.1.1/' /etc/hosts > root/etc/hosts
            install -D -m 600 ../../key.pub root/root/.ssh/authorized_keys
            ip netns add {host}
            ip link add name {host} up master switch type veth peer name eth0 netns {host}
            ip -n {host} address add {HOSTS[host]}/24 dev eth0
            ip -n {host} link set lo up
            ip -n {host} link set eth0 up""")

    def boot(self, host):
        script = f"""
            echo $$ > {self.cgroup}/{host}/cgroup.procs
            exec systemd-nspawn --boot --directory machines/{host}/root --machine {host} --register=no --keep-unit \
                --network-namespace-path /run/netns/{host} --link-journal=no --resolv-conf=off --console=passive -q"""
        self.containers[host] = subprocess.Popen(["sh", "-ec", script], cwd=self.folder, stdin=subprocess.DEVNULL,
                                                 stdout=subprocess.DEVNULL)
        self.until(f"{host} has booted", lambda: self.shell(f"ssh root@{host} true").returncode == 0)

    def kill_machine(self, host):
        """Ends all processes of a machine at once."""
        (self.cgroup / host / "cgroup.kill").write_text("1")
        self.containers.pop(host).wait()
        self.until(f"{host} has ended", lambda: "populated 0" in (self.cgroup / host / "cgroup.events").read_text())
        # A killed systemd-nspawn leaves its cgroups and a mount behind.
        self.succeeds(f"find {self.cgroup}/{host} -mindepth 1 -type d -delete")
        self.shell(f"umount /run/systemd/nspawn/unix-export/{host}")

    def remove_machines(self):
        for host in list(self.containers):
            self.kill_machine(host)
        self.succeeds(f"find {self.cgroup} -type d -delete; umount machines/*/root /etc/hosts /etc/ssh/ssh_config")

    def logs(self):
        journals = [self.shell(f"ssh root@{host} journalctl -n 20 -u 'fulcrum-*'") for host in self.containers]
        return "\n".join(journal.stdout for journal in journals)

    def on(self, host, command):
        return self.succeeds(f"ssh root@{host} sh -e <<'END'\n{command}\nEND")

    def properties(self, host, name):
        """Returns a property of each unit in `UNITS`."""
        return self.on(host, f"systemctl show --value --property {name} {UNITS}").split()

    def assert_serves(self):
        """Waits for all nodes, writes one more key, and reads all keys."""
        self.until("all nodes are up", lambda: self.reachable_nodes() == 8)
        self.puts += 1
        self.until("a put works", lambda: self.shell(f"fulcrum put orders key{self.puts} {self.puts}").returncode == 0)
        for number in range(1, self.puts + 1):
            self.assertEqual(self.succeeds(f"fulcrum get orders key{number} --deadline 30s").strip(), str(number))

    def assert_is_confined(self):
        for pid in self.properties("db1", "MainPID")[:3]:
            status = self.on("db1", f"cat /proc/{pid}/status")
            for line in ("Seccomp:\t2", "NoNewPrivs:\t1", "CapBnd:\t0000000000000000"):
                self.assertIn(line, status)
            self.fails(f"ssh root@db1 nsenter --mount --target {pid} touch /etc/fulcrum/file", "Read-only")
        journal = self.on("db1", "journalctl -u 'fulcrum-*'")
        self.assertNotRegex(journal, "(?i)not permitted|permission denied|read-only file system")
        self.assertIn("token", self.on("db1", "cat /var/lib/fulcrum/audit.jsonl"))
        self.assertEqual(self.properties("db1", "NRestarts"), ["0"] * 4)

    def assert_writes_an_audit_log_to_var_log(self):
        """docs/guides/security.md has this path."""
        self.on("db4", "sed -i s#/var/lib/#/var/log/# /etc/fulcrum/router.toml; systemctl restart fulcrum-router")
        action = "fulcrum --router db4:7400 placement set --rebuilds 3"
        self.until("the router accepts an action", lambda: self.shell(action).returncode == 0)
        self.assertIn("placement", self.on("db4", "cat /var/log/fulcrum/audit.jsonl"))

    def assert_restarts_after_a_crash(self):
        self.on("db1", f"kill -KILL {' '.join(self.properties('db1', 'MainPID'))}")
        self.until("systemd has restarted the services", lambda: self.properties("db1", "NRestarts") == ["1"] * 4)
        self.assert_serves()

    def assert_stops_cleanly(self):
        self.on("db2", f"systemctl stop {UNITS}")
        self.assertEqual(self.properties("db2", "Result"), ["success"] * 4, self.logs())
        self.on("db2", f"systemctl start {UNITS}")
        self.assert_serves()

    def assert_survives_reboots(self):
        # A node needs etcd to transfer its primary roles, so the etcd of its machine stops last.
        self.assertIn("fulcrum-etcd.service", self.on("db3", "systemctl show -p After fulcrum-shard-node@0"))
        self.containers["db3"].send_signal(signal.SIGTERM)
        self.containers["db3"].wait(self.timeout)
        self.kill_machine("db3")
        self.boot("db3")
        self.assert_serves()
        self.assertNotIn("Failed with result", self.on("db3", "journalctl --boot -1 -u 'fulcrum-*'"))

        for host in HOSTS:
            self.kill_machine(host)
        for host in reversed(HOSTS):
            self.boot(host)
        self.assert_serves()

    def assert_upgrades(self):
        """The next release changes the packaged settings, which `install.sh` has replaced."""
        self.succeeds("""
            sed -i 's/^Version: .*/&.1/' package/DEBIAN/control
            echo '# new = true' >> package/etc/fulcrum/router.toml
            dpkg-deb -Znone --build package fulcrum.deb""")
        pids = self.properties("db1", "MainPID")
        self.follow("Upgrade a machine")
        self.assert_serves()
        self.assertNotIn("# new", self.on("db1", "cat /etc/fulcrum/router.toml"))
        self.assertEqual(set(pids) & set(self.properties("db1", "MainPID")), set())

    def assert_is_removed(self):
        self.on("db1", "apt-get remove -y fulcrum")
        self.assertEqual(self.properties("db1", "ActiveState"), ["inactive"] * 4)
        self.assertEqual(self.on("db1", "find /etc/systemd/system -type l -name 'fulcrum*'"), "")
        self.on("db1", f"apt-get install -y ./fulcrum.deb; systemctl enable --now {UNITS}")
        self.assert_serves()

        self.on("db1", "apt-get purge -y fulcrum")
        self.assertEqual(self.on("db1", "find /etc /usr -name '*fulcrum*'"), "")
        self.on("db1", "ls /var/lib/fulcrum/shard-node /var/lib/fulcrum-etcd/member")

    def test_the_packaged_services_work(self):
        self.follow("From nothing to a put", nodes=6)
        self.follow("Connect an application")
        self.follow("Add a machine", nodes=8)
        self.follow("Renew the certificates")
        self.assert_serves()

        self.assert_is_confined()
        self.assert_writes_an_audit_log_to_var_log()
        self.assert_restarts_after_a_crash()
        self.assert_stops_cleanly()
        self.assert_survives_reboots()
        self.assert_upgrades()
        self.assert_is_removed()


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    if os.geteuid() != 0 or not all(map(shutil.which, ("mmdebstrap", "systemd-nspawn", "ip", "ssh"))):
        print("skipped: the test needs root, mmdebstrap, systemd-nspawn, ip and ssh")
        sys.exit(3)
    # The script starts again as the first process of new namespaces.
    if os.getpid() != 1:
        if not DEBIAN.exists():
            download_debian()
        os.execvp("unshare", ["unshare", "--mount", "--net", "--pid", "--mount-proc", "--kill-child", *sys.argv])
    PACKAGE = Path(sys.argv.pop(1)).resolve()
    # unittest skips the cleanup after a KeyboardInterrupt, which would leave the cgroups behind.
    signal.signal(signal.SIGINT, lambda *_: sys.exit("interrupted"))
    unittest.main()
