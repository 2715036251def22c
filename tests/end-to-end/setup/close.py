#!/usr/bin/env python3
"""Closes an open cluster under load, by the steps and settings in docs/guides/security.md.

Usage: tests/end-to-end/setup/close.py target/debug [OLD_PROGRAMS]

With the programs of the previous release, the test upgrades from them first. It also repeats each step, waits for the
status to forget the last plain client, and opens the cluster again. That takes about 4 minutes.
"""

import copy
import itertools
import json
import re
import ssl
import subprocess
import sys
import textwrap
import threading
import time
import tomllib
from http.client import HTTPException
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import HTTPSHandler, ProxyHandler, build_opener

from loopback import NETWORK, PROGRAMS, LoopbackTest, main
from page import PROJECT, TIMEOUT

OLD_PROGRAMS = Path(sys.argv.pop(1)).resolve() if len(sys.argv) > 1 else None
SECTION = (PROJECT / "docs/guides/security.md").read_text().split("\n## Close a running cluster\n")[1].split("\n## ")[0]
STEPS = re.split(r"(?m)^\d\. ", SECTION)
HOSTS = [f"{NETWORK}.{number}" for number in (1, 2, 3)]
ETCD_STEPS = (2, 3, 5)
MODES = ("sync", "raft")


def block(step, language):
    """Returns the code block of a step."""
    return textwrap.dedent(re.search(rf"```{language}\n(.*?) *```", STEPS[step], re.DOTALL)[1])


def client_variables(folder):
    return f"FULCRUM_TLS_CA={folder}/ca.pem FULCRUM_TLS_CERT={folder}/client.pem FULCRUM_TLS_KEY={folder}/client.key"


class Closing(LoopbackTest):
    def setUp(self):
        super().setUp()
        self.env["FULCRUM_ROUTER"] = ",".join(f"{host}:7400" for host in HOSTS)
        self.env["XDG_STATE_HOME"] = str(self.folder / "state")
        self.programs = OLD_PROGRAMS or PROGRAMS
        self.settings = {host: self.open_settings(host) for host in HOSTS}
        for start in (self.start_etcd, self.start_node, self.start_router):
            for host in HOSTS:
                start(host)
        self.until("3 nodes are up", lambda: self.reachable_nodes() == 3)
        for mode in MODES:
            self.succeeds(f"fulcrum keyspace create {mode} --mode {mode} --groups 2 --deadline 30s")

    def open_settings(self, host):
        (self.machines / host).mkdir(parents=True)
        return {
            "etcd": {
                "ETCD_NAME": host,
                "ETCD_UNSUPPORTED_ARCH": "arm64",
                "ETCD_INITIAL_CLUSTER": ",".join(f"{peer}=http://{peer}:2380" for peer in HOSTS),
                "ETCD_LISTEN_CLIENT_URLS": f"http://{host}:2379",
                "ETCD_ADVERTISE_CLIENT_URLS": f"http://{host}:2379",
                "ETCD_LISTEN_PEER_URLS": f"http://{host}:2380",
                "ETCD_INITIAL_ADVERTISE_PEER_URLS": f"http://{host}:2380",
            },
            "fulcrum": {"etcd": {"endpoints": [f"http://{peer}:2379" for peer in HOSTS]}},
        }

    def start(self, host, name, command, variables=None):
        """Starts a process, after it has stopped the previous one as systemd does."""
        log = self.machines / host / f"{name}.log"
        if previous := self.services.get(log):
            previous.terminate()
            previous.wait(TIMEOUT)
        with log.open("a") as file:
            env = self.env | (variables or {})
            self.services[log] = subprocess.Popen(command, cwd=log.parent, env=env, stdout=file, stderr=file)

    def start_etcd(self, host):
        self.start(host, "etcd", ["etcd"], self.settings[host]["etcd"])

    def start_fulcrum(self, host, name, *flags):
        sections = self.settings[host]["fulcrum"].items()
        lines = [f"{section}.{key} = {json.dumps(value)}" for section, keys in sections for key, value in keys.items()]
        (self.machines / host / "settings.toml").write_text("\n".join(lines))
        self.start(host, name, [self.programs / f"fulcrum-{name}", "--config", "settings.toml", *flags])

    def start_node(self, host):
        self.start_fulcrum(host, "shard-node", "--node", host[-1], "--machine", host, "--data-dir", "data",
                           "--listen", f"{host}:7401", "--metrics-listen", f"{host}:9401")

    def start_router(self, host):
        self.start_fulcrum(host, "router", "--listen", f"{host}:7400", "--metrics-listen", f"{host}:9400",
                           "--console-listen", f"{host}:7480")

    def fetch(self, url, context=None):
        opener = build_opener(ProxyHandler({}), HTTPSHandler(context=context))
        try:
            return opener.open(url, timeout=TIMEOUT).read().decode()
        except HTTPError as error:
            error.close()
            return None
        except (OSError, HTTPException):
            return None

    def retry(self, command):
        self.until(f"this succeeds: {command}", lambda: self.shell(command).returncode == 0)

    def restart_fulcrum(self, host):
        self.retry(f"fulcrum node can-stop n{host[-1]}")
        for start, port in [(self.start_node, 9401), (self.start_router, 9400)]:
            start(host)
            self.until(f"{host}:{port} is ready", lambda port=port: self.fetch(f"http://{host}:{port}/readyz"))

    def restart_etcd(self, host):
        self.start_etcd(host)
        url = self.settings[host]["etcd"]["ETCD_ADVERTISE_CLIENT_URLS"]
        tls = f"cluster/{host}/tls/etcd"
        self.retry(f"etcdctl endpoint health --endpoints {url} --cacert {tls}-ca.pem --cert {tls}.pem --key {tls}.key")

    def update_member(self, host, scheme):
        self.retry(block(3, "console").replace("$ ", "").replace("db1", host).replace("https:", f"{scheme}:"))

    def apply(self, step, host):
        """Performs a step of the guide on one machine."""
        settings = self.settings[host]
        files = f"{self.machines}/{host}/etc/"
        if step in ETCD_STEPS:
            if step == 3:
                self.update_member(host, "https")
            text = block(step, "sh").replace("db1", host).replace("0.0.0.0", host).replace("/etc/", files)
            settings["etcd"] |= dict(line.split("=") for line in text.split())
            self.restart_etcd(host)
            return

        if step == 4:
            text = block(step, "toml").replace("//db", f"//{NETWORK}.").replace("/etc/", files)
            settings["fulcrum"] = tomllib.loads(text)
        else:
            settings["fulcrum"]["tls"] |= tomllib.loads(re.search("`(transition = .*?)`", STEPS[step])[1])
            etcd = settings["fulcrum"]["etcd"]
            etcd["endpoints"] = [url for url in etcd["endpoints"] if url.startswith("https:")]
        self.restart_fulcrum(host)

    def perform(self, step):
        self.before[step] = copy.deepcopy(self.settings)
        # The slow run acts as if the step was interrupted after the first machine.
        for host in HOSTS[:1] * bool(OLD_PROGRAMS) + HOSTS:
            self.apply(step, host)
        self.assert_load_continues(f"step {step}")

    def undo(self, step):
        for host in HOSTS:
            self.settings[host] = self.before[step][host]
            if step == 3:
                self.update_member(host, "http")
            (self.restart_etcd if step in ETCD_STEPS else self.restart_fulcrum)(host)
        self.assert_load_continues(f"the rollback of step {step}")

    def write_until_stopped(self, mode):
        for number in itertools.count():
            result = self.shell(f"fulcrum put {mode} key{number} {number} --deadline 30s")
            if result.returncode == 0:
                self.written[mode][f"key{number}"] = str(number)
            else:
                self.failures.append(result.stderr)
            if self.stopped.wait(0.3):
                return

    def start_load(self):
        self.written = {mode: {} for mode in MODES}
        self.failures = []
        self.stopped = threading.Event()
        self.writers = [threading.Thread(target=self.write_until_stopped, args=[mode]) for mode in MODES]
        for writer in self.writers:
            writer.start()
        self.addCleanup(self.stop_load)

    def stop_load(self):
        self.stopped.set()
        for writer in self.writers:
            writer.join()

    def assert_load_continues(self, what):
        # The second put has begun after this moment.
        wanted = {mode: len(keys) + 2 for mode, keys in self.written.items()}
        self.until(f"puts work after {what}", lambda: all(len(self.written[mode]) >= wanted[mode] for mode in MODES))
        self.assertEqual(self.failures, [], what)
        print(f"{time.strftime('%X')} finished {what}", flush=True)

    def assert_no_write_is_lost(self):
        self.stop_load()
        self.assertEqual(self.failures, [])
        for mode in MODES:
            rows = map(json.loads, self.succeeds(f"fulcrum export {mode} --format jsonl --deadline 30s").splitlines())
            self.assertEqual({row["key"]: row["value"] for row in rows}, self.written[mode])
        print(f"{sum(map(len, self.written.values()))} puts, none failed or lost")

    def problem(self, kind):
        """Returns the text of the problems of this kind."""
        problems = json.loads(self.succeeds("fulcrum status -o json --deadline 30s"))["verdict"]["problems"]
        return " ".join(problem["what"] for problem in problems if problem["id"] == kind)

    def console_accepts(self):
        """Returns whether the console accepts plain text, and whether it accepts TLS."""
        tls = self.folder / "cluster/client/tls"
        context = ssl.create_default_context(cafile=tls / "ca.pem")
        context.load_cert_chain(tls / "client.pem", tls / "client.key")
        return [bool(self.fetch(f"{scheme}://{HOSTS[0]}:7480/", context)) for scheme in ("http", "https")]

    def upgrade(self):
        self.programs = PROGRAMS
        for host in HOSTS:
            self.restart_fulcrum(host)
        self.retry("fulcrum upgrade finalize")

    def assert_is_closed(self):
        self.until("the problem has ended", lambda: not self.problem("plain-text-accepted"))
        self.assertEqual(self.console_accepts(), [False, True])
        self.fails("unset ${!FULCRUM_TLS_*}; fulcrum status", "accepts only TLS")
        for host, port in itertools.product(HOSTS, (2379, 2380)):
            self.assertIsNone(self.fetch(f"http://{host}:{port}/version"))
        for port in (2379, 2380):
            self.assertTrue(self.etcd_accepts(port, f"{HOSTS[1]}/tls/etcd"))
            self.assertFalse(self.etcd_accepts(port, "client/tls/client"))
        self.retry("fulcrum placement set --rebuilds 3")

    def assert_names_an_expiring_client(self):
        self.assertEqual(self.problem("client-certificate-expires"), "")
        self.succeeds("cp -r cluster brief; fulcrum setup renew brief --days 5")
        self.succeeds(f"{client_variables('brief/client/tls')} fulcrum --router db3:7400 get sync key0 --deadline 30s")
        expected = "of the client at 127.0.0.1 expires in 5 days"
        self.until("the status names the client", lambda: expected in self.problem("client-certificate-expires"))

    def test_an_open_cluster_closes_without_a_failed_call_or_a_lost_write(self):
        self.before = {}
        self.start_load()
        if OLD_PROGRAMS:
            self.upgrade()
        self.assertEqual(self.problem("plain-text-accepted"), "")
        create, install = block(1, "console").split("$ ")[1:]
        for command in (create, install, install):
            self.succeeds(command)

        for step in (2, 3, 4):
            self.perform(step)
        self.assertIn("Processes that call in plain text: n1, n2, n3 and 3 more.", self.problem("plain-text-accepted"))
        self.assertEqual(self.console_accepts(), [True, True])

        for step in (5, 6):
            self.perform(step)
        only_clients = "accept plain text. Addresses that have used it in the last minute: 127.0.0.1."
        self.until("only clients use plain text", lambda: self.problem("plain-text-accepted").endswith(only_clients))
        self.prelude = f"export {client_variables('cluster/client/tls')}\n"
        self.assert_load_continues("step 7")
        if OLD_PROGRAMS:
            self.timeout += 60
            self.until("no address is listed", lambda: "Addresses" not in self.problem("plain-text-accepted"))

        self.perform(8)
        self.assert_is_closed()
        self.assert_names_an_expiring_client()

        if OLD_PROGRAMS:
            self.undo(8)
            self.prelude = ""
            for step in (6, 5, 4, 3, 2):
                self.undo(step)
        self.assert_no_write_is_lost()


if __name__ == "__main__":
    main()
