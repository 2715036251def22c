"""Backups in object storage, with real processes. `run.sh` starts these tests."""

import base64
import hashlib
import json
import os
import random
import re
import signal
import subprocess
import tempfile
import time
import unittest
from datetime import UTC, datetime
from pathlib import Path

from processes import BUCKET, Cluster, ObjectStorage, http, until

RUNBOOK = Path(__file__).parents[3] / "docs/guides/lost-cluster.md"
VERIFIED = "fulcrum_router_last_verified_backup_timestamp_seconds"
MIB = 1024 * 1024
UNDO_GUIDE = RUNBOOK.with_name("undo-delete.md")
RESTORABLE = "fulcrum_router_restorable_timestamp_seconds"


def noise(keys, size):
    """Returns records whose values do not compress."""
    for number in range(keys):
        yield {"key": f"key/{number:07}", "value_base64": base64.b64encode(random.randbytes(size)).decode()}


class WithCluster(unittest.TestCase):
    """Gives the tests of a class one cluster and one S3 server. Each test has its own series of backups."""

    maxDiff = 2000

    @classmethod
    def setUpClass(cls):
        cls.folder = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        cls.storage = ObjectStorage(cls.folder / "s3")
        cls.addClassCleanup(cls.storage.destroy)
        cls.storage.launch()
        cls.cluster = cls.new_cluster("first")
        cls.storage.wait()

    @classmethod
    def new_cluster(cls, name):
        cluster = Cluster(cls.folder / name)
        cls.addClassCleanup(cluster.destroy)
        cluster.launch(cls.storage.client_env)
        return cluster

    def setUp(self):
        self.prefix = self.id().rsplit(".", 1)[1]
        self.series = f"s3://{BUCKET}/{self.prefix}/"

    def states(self):
        """Returns the state of each backup of the series, by name."""
        return {backup["name"]: backup["state"] for backup in self.cluster.json(f"backup list {self.series}")}

    def create(self, flags=""):
        """Creates a backup, and returns its name."""
        return self.cluster.json(f"backup create {self.series} {flags}")["directory"].rsplit("/", 1)[1]

    def data_files(self, name):
        return [file for file in self.storage.names(f"{self.prefix}/{name}") if file.endswith(".data")]

    def follow(self, flags="--every 500ms", name="continuous"):
        self.cluster.start(name, f"fulcrum backup create {self.series} --follow {flags}")
        self.addCleanup(lambda cluster=self.cluster: name in cluster.running and cluster.kill(name))
        return self.await_moment()

    def await_moment(self):
        """Waits for a cut that begins after this call, and returns a time that selects it."""
        began = time.time()
        until("a moment is stored", lambda: max(self.cluster.metric(name, RESTORABLE) for name in ("r1", "r2")) > began)
        return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")

    def restored(self, keyspace, flags=""):
        """Returns the records of a keyspace in the series."""
        self.cluster.run(f"backup restore {self.series} --as {keyspace}=restored {flags}")
        records = self.cluster.records("restored")
        self.cluster.run("keyspace drop restored --yes")
        return records

    def offered(self, flags):
        """Returns the `--at` to which a refused restore refers."""
        return re.search("pass `(.*)`", self.cluster.run(f"backup restore {self.series} {flags}", 1).stderr)[1]

    def begin_slowly(self, rate, flags=""):
        """Starts a backup, and returns its process and its name after its first data file."""
        self.storage.call(f"{self.prefix}/not-a-backup", "PUT", b"text")
        before = set(self.storage.names(self.prefix))
        process = self.cluster.begin(f"backup create {self.series} --rate {rate} {flags}")
        name = until("the backup starts", lambda: set(self.storage.names(self.prefix)) - before).pop()
        until("a data file exists", lambda: self.data_files(name))
        self.assertIsNone(process.poll())
        return process, name


class Recovery(WithCluster):
    def test_a_lost_cluster_is_restored_by_the_runbook(self):
        self.fill()
        self.assertEqual(self.cluster.metric("r1", VERIFIED), 0)
        first = self.create()
        killed, unfinished = self.begin_slowly(rate=20_000)
        killed.kill()
        self.cluster.finish(killed, -signal.SIGKILL)
        self.assertIn("never finished", self.cluster.run(f"backup restore {self.series}{unfinished}", 1).stderr)
        second = self.create("--keep 2")
        self.assertEqual(self.states(), {first: "complete", unfinished: "unfinished", second: "complete"})
        self.assertEqual(self.cluster.metric("r1", VERIFIED), 0)
        began = int(time.time())
        newest = self.create("--verify --keep 2")
        self.assertEqual(self.states(), {unfinished: "unfinished", second: "complete", newest: "complete"})
        header = self.cluster.run(f"backup list {self.series}").stdout.splitlines()[0]
        self.assertEqual(header.split(), ["name", "state", "cluster", "keys", "size"])
        self.every_router_exports_the_backup(began)
        self.assertNotIn(self.token.split("_")[2], self.storage.call(f"{self.prefix}/{newest}/MANIFEST.json").decode())

        before = self.contents()
        self.cluster.destroy()
        self.cluster = self.new_cluster("second")
        refused = self.cluster.run("get texts empty -o json", 1, FULCRUM_TOKEN_FILE="../shop")
        self.assertIn("UNAUTHENTICATED", refused.stderr)
        self.follow_the_runbook(newest)
        self.assertEqual(self.contents(), before)
        self.cluster.run("get texts empty", FULCRUM_TOKEN_FILE="../shop")
        self.cluster.run("put texts empty x", 1, FULCRUM_TOKEN_FILE="../shop")
        rebuilt = self.create("--keep 1")
        self.assertEqual(list(self.states()), [unfinished, second, newest, rebuilt])

    def fill(self):
        tomorrow = int(time.time() + 86_400) * 1000
        self.cluster.load("accounts", "--mode raft --groups 2 --delimiter : --wait-after-restart", noise(200, 20))
        self.cluster.load("blobs", "--groups 1 --min-in-sync 3 --primary-zone zone-2", noise(2, MIB))
        self.cluster.load("carts", "--mode leaderless --groups 2 --write-quorum 3 --read-quorum 1",
                          [{"key": "cart", "value": value} for value in ("apples", "pears")])
        self.cluster.load("orders", "--mode paxos --groups 3 --idempotency-retention 7m --tombstone-retention 8m",
                          noise(1000, 100))
        self.cluster.load("texts", "--mode async --groups 1 --replication-factor 2 --fsync never --default-level "
                          "bounded:2s --heartbeat 200ms --lease 2s --grace 3s",
                          [{"key": "empty", "value": ""},
                           {"key_base64": "AP8=", "value": "x", "expires_at_ms": tomorrow}])
        self.cluster.run("keyspace create visits --mode leaderless --conflicts counter --groups 1")
        self.cluster.run("increment visits home 41")
        self.cluster.run("placement set --rebuild-after 17m --rebuilds 3")
        self.cluster.run("token create alice --right *:admin")
        self.token = self.cluster.json("token create shop --right orders:read --right texts:read --expires 9d")["text"]
        (self.folder / "shop").write_text(self.token)

    def contents(self):
        keyspaces = self.cluster.json("keyspace list")
        self.assertEqual(len(keyspaces), 6)
        contents = {one["name"]: (one["options"], self.cluster.records(one["name"])) for one in keyspaces}
        self.assertEqual([len(records) for _, records in contents.values()], [200, 2, 2, 1000, 2, 1])
        return contents | {command: self.cluster.json(command) for command in ("token list", "placement show")}

    def every_router_exports_the_backup(self, began):
        verified = until("the router has the metric", lambda: self.cluster.metric("r1", VERIFIED))
        self.assertTrue(began <= verified <= time.time())
        self.cluster.kill("r1")
        self.cluster.start("r1")
        for router in ("r1", "r2"):
            until("each router has the metric", lambda: self.cluster.metric(router, VERIFIED) == verified)

    def follow_the_runbook(self, name):
        commands = re.findall(r"^ *\$ fulcrum (.*)", RUNBOOK.read_text(), re.MULTILINE)
        self.assertTrue(commands)
        for command in commands:
            self.cluster.run(command.replace("BUCKET", BUCKET).replace("PREFIX", self.prefix).replace("NAME", name))


class PointInTime(WithCluster):
    def test_the_guide_undoes_a_delete_and_keeps_later_writes(self):
        run = self.cluster.run
        self.cluster.load("orders", "--groups 2", ({"key": f"customer/{n % 9}/{n}", "value": "a"} for n in range(90)))
        self.follow()
        run("put orders customer/7/new b --ttl 1h")
        before = self.await_moment()
        later_writes = ["put orders customer/7/7 c", "put orders customer/8/8 c", "delete orders customer/1/1"]
        for write in later_writes:
            run(write)
        expected = self.cluster.records("orders")
        run("delete-range orders --prefix customer/7/ --yes")
        run(later_writes[0])
        self.await_moment()

        for command in re.findall(r"^ *\$ fulcrum (.*)", UNDO_GUIDE.read_text(), re.MULTILINE):
            command = command.replace("BUCKET", BUCKET).replace("PREFIX", self.prefix).replace("TIME", before)
            done = run(command)
            print(f"$ fulcrum {command}\n{done.stderr}{done.stdout}", end="")
        self.assertEqual(self.cluster.records("orders"), expected)

    def test_a_dropped_keyspace_returns_and_a_damaged_chain_names_its_last_good_moment(self):
        run = self.cluster.run
        self.cluster.load("carts", "--mode leaderless --groups 1", [{"key": "k", "value": v} for v in "ab"])
        self.follow()
        self.cluster.load("users", "--groups 1 --mode async", noise(5, 10))
        run("keyspace alter users --max-bytes 10")
        old, before = self.cluster.records("users"), self.await_moment()
        run("keyspace drop users --yes")
        self.cluster.load("users", "--groups 1", noise(2, 10))
        self.await_moment()
        self.cluster.kill("continuous")

        self.assertEqual(self.restored("users"), self.cluster.records("users"))
        self.assertEqual(self.restored("carts", self.offered("--as carts=no")), self.cluster.records("carts"))
        self.assertIn("'carts' is leaderless", run(f"backup verify {self.series}").stderr)
        [name] = self.states()
        increments = f"{self.prefix}/{name}/increments"
        newest = max(file for file in self.storage.names(increments) if file.endswith(".changes"))
        self.storage.call(f"{increments}/{newest}", "PUT", b"damaged")
        for command in (f"verify {self.series}", f"restore {self.series} --as users=old"):
            self.assertIn("the last good moment is", run(f"backup {command}", 1).stderr)

        self.assertIn("'users' is async", run(f"backup restore {self.series} --as users=old --at {before}").stderr)
        older = self.offered(f"--as carts=no --at {before}")
        self.assertEqual(self.restored("carts", older), self.cluster.records("carts"))
        self.assertEqual(self.cluster.records("old"), old)
        self.assertEqual(self.cluster.json("keyspace show old")["options"]["max_bytes"], 10)

    def test_a_watch_ends_at_a_snapshot(self):
        run = self.cluster.run
        run("keyspace create feed --groups 2")
        tokens = []
        for key in "ab":
            tokens.append(self.cluster.json("export feed feed.jsonl --snapshot")["watch_token"])
            run(f"put feed {key} v")
        token = tokens[0]
        for end, key in ((tokens[1], "a"), ("now", "b")):
            output = run(f"watch feed --from {token} --until {end} -o json").stdout
            *changes, last = map(json.loads, output.splitlines())
            self.assertEqual([change["key"] for change in changes], [key])
            token = last["token"]

    def test_two_continuous_backups_and_keep_leave_whole_chains(self):
        self.cluster.load("counts", "--groups 1", [{"key": "n", "value": "0"}])
        self.follow()
        [first] = self.states()
        self.follow("--every 500ms --full-every 3s --keep 1 --verify", "second")
        until("it is removed", lambda: self.cluster.run("increment counts n 1") and first not in self.states())
        self.cluster.running["second"].terminate()
        self.assertEqual(self.cluster.running["second"].wait(), 0)
        self.cluster.run("increment counts n 1")
        self.await_moment()
        self.cluster.kill("continuous")
        self.cluster.run(f"backup verify {self.series}")
        self.assertEqual(self.restored("counts"), self.cluster.records("counts"))


class ContinuousFaults(WithCluster):
    def test_outages_keep_the_chain_and_a_lost_history_or_cluster_begins_a_new_one(self):
        run = self.cluster.run
        self.cluster.load("orders", "--groups 1 --history-bytes 1", noise(10, 10))
        self.follow()

        def flood():
            """Writes more than the log holds, and waits until a cut without renewals protects nothing."""
            run("bench orders --records 300 --value-size 50000 --workload C --duration 100ms")
            time.sleep(130)

        for processes, name, during in ((self.cluster, "etcd", lambda: time.sleep(15)), (self.storage, "weed", flood)):
            processes.kill(name)
            run(f"put orders {name} down")
            during()
            processes.start(name)
            self.await_moment()
            self.assertEqual(len(self.states()), 1)

        self.cluster.kill("continuous")
        flood()
        self.follow()
        self.assertEqual(len(self.states()), 2)
        self.assertIn("gap of", run(f"backup list {self.series}").stdout.splitlines()[-2])
        records, before = self.cluster.records("orders"), self.await_moment()
        self.await_moment()

        self.cluster.destroy()
        self.cluster = self.new_cluster("second")
        self.cluster.run("keyspace create orders --groups 1")
        self.follow()
        self.assertEqual(len(self.states()), 3)
        self.assertIn("several clusters", self.cluster.run(f"backup restore {self.series}", 2).stderr)
        self.assertTrue(self.restored("orders", f"--at {before}") == records)


class Faults(WithCluster):
    """Each backup has 1 MB in 4 to 8 groups. At `RATE`, it takes 10 s."""

    RATE = 100_000

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.cluster.load("orders", "--groups 4", noise(1000, 1000))
        cls.records = cls.cluster.records("orders")

    def assert_restores(self, name):
        self.cluster.run(f"backup restore {self.series}{name} --as orders=copy")
        self.assertTrue(self.cluster.records("copy") == self.records)
        self.cluster.run("keyspace drop copy --yes")

    def test_sigterm_removes_the_backup(self):
        process, _ = self.begin_slowly(self.RATE)
        process.terminate()
        self.assertIn("was removed", self.cluster.finish(process, 130).stderr)
        self.assertEqual(self.states(), {})

    def test_a_backup_survives_a_killed_router_and_node(self):
        process, name = self.begin_slowly(self.RATE, "--verify")
        self.cluster.kill("r1", "n2")
        self.cluster.finish(process)
        self.cluster.start("r1")
        self.cluster.start("n2")
        self.assert_restores(name)

    def test_a_backup_keeps_its_cut_through_restarts_and_changes_of_keyspaces(self):
        self.cluster.load("grown", "--groups 2", noise(20, 10))
        self.cluster.load("unwanted", "--groups 2", noise(20, 10))
        process, name = self.begin_slowly(self.RATE, "--verify")
        process.send_signal(signal.SIGSTOP)
        for change in ("drop unwanted --yes", "create unwanted", "scale grown --groups 3", "alter grown --mode raft"):
            self.cluster.run(f"keyspace {change}")
        for restarted in ("n1", "n2", "n3", "r1", "r2"):
            self.cluster.running[restarted].terminate()
            self.cluster.running[restarted].wait()
            self.cluster.start(restarted)
            until("it is ready", lambda: http(self.cluster.metrics[restarted], "/readyz") is not None)
        process.send_signal(signal.SIGCONT)
        errors = self.cluster.finish(process).stderr
        self.assertNotIn("new cut", errors)
        self.assertIn("'unwanted' was dropped", errors)
        self.assert_restores(name)
        for keyspace in ("grown", "unwanted"):
            self.cluster.run(f"keyspace drop {keyspace} --yes")

    def test_a_backup_survives_splits(self):
        for groups in (5, 8):
            process, name = self.begin_slowly(self.RATE, "--verify")
            self.cluster.run(f"keyspace scale orders --groups {groups} --no-wait")
            during = self.create("--verify")
            self.cluster.finish(process)
            self.cluster.run(f"keyspace scale orders --groups {groups}")
            self.assert_restores(name)
            self.assert_restores(during)

    def test_a_backup_survives_a_restart_of_the_server(self):
        process, name = self.begin_slowly(self.RATE, "--verify")
        self.storage.kill("weed")
        self.storage.start("weed")
        self.cluster.finish(process)
        self.assert_restores(name)

    def test_a_backup_without_its_server_fails_and_removes_no_other(self):
        older = self.create()
        process, name = self.begin_slowly(self.RATE, "--keep 1")
        self.storage.kill("weed")
        try:
            verifying = self.cluster.begin(f"backup verify {self.series}{older}")
            self.assertIn("could not be removed", self.cluster.finish(process, 1).stderr)
            self.assertNotIn("damaged", self.cluster.finish(verifying, 1).stderr)
        finally:
            self.storage.start("weed")
            self.storage.wait()
        self.assertEqual(self.states(), {older: "complete", name: "unfinished"})

    def test_damage_during_a_backup_fails_it_and_removes_no_other(self):
        older = self.create()
        for damage in (lambda whole: whole[:-1], lambda whole: whole[:-1] + b"?"):
            process, name = self.begin_slowly(self.RATE, "--verify --keep 1")
            file = self.data_files(name)[0]
            path = f"{self.prefix}/{name}/{file}"
            self.storage.call(path, "PUT", damage(self.storage.call(path)))
            self.assertIn(file, self.cluster.finish(process, 1).stderr)
            self.assertEqual(self.states(), {older: "complete"})

    def test_damaged_objects_are_named_and_nothing_is_restored(self):
        name = self.create()
        for file in ("MANIFEST.json", "MANIFEST.sum", self.data_files(name)[-1]):
            path = f"{self.prefix}/{name}/{file}"
            whole = self.storage.call(path)
            middle = len(whole) // 2
            flipped = whole[:middle] + bytes([whole[middle] ^ 1]) + whole[middle + 1:]
            for damaged in (whole[:middle], b"", whole + b"x", flipped, None):
                self.storage.call(path, "DELETE" if damaged is None else "PUT", damaged)
                self.assertIn(file, self.cluster.run(f"backup restore {self.series}{name} --as orders=no", 1).stderr)
            self.storage.call(path, "PUT", whole)
        self.assertNotIn("no", [keyspace["name"] for keyspace in self.cluster.json("keyspace list")])
        self.assert_restores(name)

    def test_values_of_1_mib_fill_several_objects(self):
        self.cluster.load("blobs", "--groups 1", noise(10, MIB))
        name = self.create("--keyspace blobs")
        self.assertEqual(len(self.data_files(name)), 2)
        self.cluster.run(f"backup restore {self.series}{name} --as blobs=copy")
        self.assertTrue(self.cluster.records("copy") == self.cluster.records("blobs"))
        for keyspace in ("blobs", "copy"):
            self.cluster.run(f"keyspace drop {keyspace} --yes")

    def test_of_concurrent_backups_with_one_name_at_most_one_succeeds(self):
        for number in range(5):
            processes = [self.cluster.begin(f"backup create {self.series}{number}") for _ in range(3)]
            failures = [errors for process in processes if "already exists" in (errors := process.communicate()[1])]
            self.assertEqual(len(failures) + sum(process.returncode == 0 for process in processes), 3)
            self.assertGreaterEqual(len(failures), 2)
            self.cluster.run(f"backup verify {self.series}{number}", 0 if len(failures) == 2 else 1)

    def test_wrong_settings_are_explained(self):
        plain = f"http://127.0.0.1:{self.storage.ports['s3.port']}"
        for env, words in [({"AWS_SECRET_ACCESS_KEY": "wrong"}, "AWS_SECRET_ACCESS_KEY"),
                           ({"SSL_CERT_FILE": str(self.storage.folder / "client.pem")}, "SSL_CERT_FILE"),
                           ({"AWS_ENDPOINT": plain}, "AWS_ALLOW_HTTP")]:
            began = time.monotonic()
            self.assertIn(words, self.cluster.run(f"backup create {self.series}", 1, **env).stderr)
            self.assertLess(time.monotonic() - began, 30, "a wrong setting must not be retried")
        no_authorities = {"SSL_CERT_FILE": os.devnull, "SSL_CERT_DIR": ""}
        self.assertIn("SSL_CERT_FILE", self.cluster.run(f"backup create {self.series}", 2, **no_authorities).stderr)
        without_scheme = self.cluster.run(f"backup list {self.series}", 2, AWS_ENDPOINT="localhost:1")
        self.assertIn("AWS_ENDPOINT", without_scheme.stderr)
        self.assertIn("slash", self.cluster.run(f"backup create {self.series}name --keep 1", 2).stderr)
        self.assertIn("does not exist", self.cluster.run("backup list s3://missing/", 1).stderr)
        self.cluster.run(f"backup create {self.series}", AWS_ENDPOINT=plain, AWS_ALLOW_HTTP="true", **no_authorities)


class OtherServers(unittest.TestCase):
    """Backs up to MinIO and rclone, with tokens that can only read."""

    KEY = "test-key"
    SECRET = "test-secret"

    @classmethod
    def setUpClass(cls):
        cls.cluster = Cluster(Path(cls.enterClassContext(tempfile.TemporaryDirectory())) / "cluster")
        cls.addClassCleanup(cls.cluster.destroy)
        cls.cluster.launch({"AWS_ALLOW_HTTP": "true", "MINIO_ROOT_USER": cls.KEY, "MINIO_ROOT_PASSWORD": cls.SECRET,
                            "MINIO_BROWSER": "off", "MINIO_UPDATE": "off"})
        cls.cluster.load("orders", "--groups 2", noise(100, 100))
        for name, right in (("all", "*:read"), ("orders", "orders:read")):
            (cls.cluster.folder / name).write_text(cls.cluster.json(f"token create {name} --right {right}")["text"])

    def serve(self, command):
        """Starts a server. `command` ends with the flag for its address."""
        address = f"127.0.0.1:{self.cluster.port()}"
        self.cluster.start("s3", f"{command} {address}")
        self.addCleanup(self.cluster.kill, "s3")
        self.env = {"AWS_ENDPOINT": f"http://{address}", "AWS_ACCESS_KEY_ID": self.KEY,
                    "AWS_SECRET_ACCESS_KEY": self.SECRET}

    def put(self, path, header, body=b""):
        """Sends a signed request, and returns whether it succeeded."""
        command = ["curl", "--fail", "--noproxy", "*", "-X", "PUT", "--data-binary", body, "-H", header,
                   "-H", f"x-amz-content-sha256: {hashlib.sha256(body).hexdigest()}",
                   "--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"{self.KEY}:{self.SECRET}",
                   f"{self.env['AWS_ENDPOINT']}/{path}"]
        return subprocess.run(command, capture_output=True).returncode == 0

    def assert_one_sentence(self, words, command, env):
        began = time.monotonic()
        errors = self.cluster.run(command, 1, **env).stderr
        self.assertLess(time.monotonic() - began, 30, "a wrong setting must not be retried")
        self.assertIn(words, errors.splitlines()[0])
        self.assertNotIn("<", errors)

    def assert_all_commands_work(self):
        series = f"s3://{BUCKET}/shop/"
        for _ in range(2):
            self.cluster.run(f"backup create {series} --verify --keep 1 --token-file all", **self.env)
        listed = self.cluster.run(f"backup list {series} -o json", **self.env).stdout
        self.assertEqual([backup["state"] for backup in json.loads(listed)], ["complete"])

        self.cluster.run(f"backup create {series}one --keyspace orders --verify --token-file orders", **self.env)
        self.cluster.run(f"backup restore {series}one --as orders=copy", **self.env)
        self.assertEqual(self.cluster.records("copy"), self.cluster.records("orders"))
        self.cluster.run("keyspace drop copy --yes")

        for command in ("create", "list", "verify", "restore"):
            self.assert_one_sentence("'missing' does not exist", f"backup {command} s3://missing/shop", self.env)
        for variable in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
            self.assert_one_sentence(variable, f"backup create {series}", self.env | {variable: "incorrect"})

    def test_minio_with_object_lock(self):
        self.serve("minio server minio --certs-dir minio-certs --address")
        until("the bucket exists", lambda: self.put(BUCKET, "x-amz-bucket-object-lock-enabled: true"))
        rule = (b"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>"
                b"<Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>")
        self.assertTrue(self.put(f"{BUCKET}?object-lock=", "content-type: application/xml", rule))
        self.assert_all_commands_work()

    def test_rclone(self):
        (self.cluster.folder / "rclone" / BUCKET).mkdir(parents=True)
        self.serve(f"rclone serve s3 rclone --config rclone.conf --auth-key {self.KEY},{self.SECRET} --addr")
        self.assert_all_commands_work()

    def test_missing_credentials(self):
        closed = f"http://127.0.0.1:{self.cluster.port()}"
        env = {"AWS_ENDPOINT": closed, "AWS_METADATA_ENDPOINT": closed}
        self.assert_one_sentence("set AWS_ACCESS_KEY_ID", f"backup create s3://{BUCKET}/shop/", env)


class Rates(WithCluster):
    def test_rates(self):
        """Prints the rates in MB of keys and values. A restore includes its verification and its comparison."""
        scale = float(os.environ.get("SCALE", "1"))
        print(f"\n{'keyspace':10}{'command':10}{'s':>7}{'MB/s':>8}{'keys/s':>10}{'MiB of memory':>15}")
        for keyspace, keys, size in (("small", int(500_000 * scale), 100), ("large", int(200 * scale), MIB)):
            self.cluster.load(keyspace, "--groups 8", noise(keys, size))
            backup = f"{self.series}{keyspace}"
            commands = {"create": f"--keyspace {keyspace}", "verify": "", "restore": f"--as {keyspace}=copy"}
            for command, flags in commands.items():
                seconds, memory = self.measure(f"backup {command} {backup} {flags}")
                rate = keys * (size + len("key/0000000")) / 1e6 / seconds
                print(f"{keyspace:10}{command:10}{seconds:7.1f}{rate:8.1f}{keys / seconds:10.0f}{memory:15}")
            for name in (keyspace, "copy"):
                self.cluster.run(f"keyspace drop {name} --yes")

    def test_rates_of_a_continuous_backup(self):
        """Overwrites 100 MB beside a continuous backup, and destroys the cluster. Prints the costs and the loss."""
        keys = int(100_000 * float(os.environ.get("SCALE", "1")))
        self.cluster.load("data", "--groups 8 --max-groups 8", noise(keys, 1000))
        folder = self.folder / "series"
        folder.mkdir()
        self.series = f"{folder}/"
        before = self.follow("")
        self.cluster.run("import data records.jsonl --replace")
        self.await_moment()
        stored = sum(file.stat().st_size for file in folder.glob("*/increments/*"))
        print(f"\nthe increments have {stored / keys / 1011:.3f} times the size of the changes")

        end = time.time() + 19
        while (last := time.time()) < end:
            self.cluster.run(f"put data clock {last}")
        for name, flags in (("full", f"--at {before}"), ("chain", "")):
            self.cluster.destroy()
            self.cluster = self.new_cluster(name)
            seconds, memory = self.measure(f"backup restore {self.series} {flags}")
            print(f"restore ({name}): {seconds:.1f} s, {memory} MiB")
        print(f"lost writes: the last {last - float(self.cluster.run('get data clock').stdout):.1f} s")

    def measure(self, arguments):
        """Returns the duration of a command, and its peak memory in MiB."""
        began, process = time.monotonic(), self.cluster.begin(arguments)
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        self.cluster.finish(process)
        return time.monotonic() - began, usage.ru_maxrss // 1024


if __name__ == "__main__":
    unittest.main()
