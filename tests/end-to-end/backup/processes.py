"""A cluster of real processes that requires tokens, and an S3 server."""

import json
import os
import shutil
import socket
import subprocess
import time
import urllib.request
from pathlib import Path

PROGRAMS = Path(os.environ["PROGRAMS"])
TIMEOUT = 120 * max(1, float(os.environ.get("SCALE", "1")))
BUCKET = "backups"
# Ignores the proxies of the environment.
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def until(what, condition):
    """Returns the first true result of `condition`. A failed connection counts as false."""
    end = time.monotonic() + TIMEOUT
    while time.monotonic() < end:
        try:
            if result := condition():
                return result
        except OSError:
            pass
        time.sleep(0.1)
    raise AssertionError(f"timed out waiting until {what}")


def http(port, path, method="GET", data=None):
    headers = {"Accept": "application/json", "Content-Type": "application/octet-stream"}
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", data, headers, method=method)
    with HTTP.open(request, timeout=TIMEOUT) as response:
        return response.read()


class Processes:
    """Processes with a folder for their data and logs."""

    def __init__(self, folder):
        folder.mkdir()
        self.folder, self.running, self.commands, self.sockets = folder, {}, {}, []
        unrelated = {name: value for name, value in os.environ.items() if not name.startswith(("AWS_", "FULCRUM_"))}
        self.env = unrelated | {"STATE_DIRECTORY": str(folder), "PATH": f"{PROGRAMS}:{os.environ['PATH']}"}

    def port(self):
        """Reserves a port. A server can listen on it, but no outgoing connection takes it."""
        reserved = socket.socket()
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        self.sockets.append(reserved)
        return reserved.getsockname()[1]

    def start(self, name, command=None):
        """Starts a process. Without `command`, it repeats the last command of this name."""
        command = self.commands[name] = command or self.commands[name]
        with (self.folder / f"{name}.log").open("a") as log:
            process = subprocess.Popen(command.split(), cwd=self.folder, env=self.env, stdout=log, stderr=log)
        self.running[name] = process

    def kill(self, *names):
        for name in names:
            self.running[name].kill()
            self.running.pop(name).wait()

    def destroy(self):
        """Kills all processes and deletes all their data."""
        self.kill(*self.running)
        for reserved in self.sockets:
            reserved.close()
        shutil.rmtree(self.folder, ignore_errors=True)


class ObjectStorage(Processes):
    """SeaweedFS with one bucket. It checks signatures, and serves S3 with and without TLS."""

    ports = {}

    def launch(self):
        subprocess.run(["fulcrum", "cert", "dev", "--dir", self.folder], env=self.env, check=True, capture_output=True)
        identity = {"name": "test", "credentials": [{"accessKey": "key", "secretKey": "secret"}], "actions": ["Admin"]}
        (self.folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
        names = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
        self.ports = {name: self.port() for name in [*names, "s3.port.https"]}
        self.start("weed", "weed server -dir=. -ip=127.0.0.1 -filer -s3 -s3.config=s3.json -s3.port.iceberg=0 "
                   "-s3.cert.file=service.pem -s3.key.file=service.key -master.telemetry=false -master.raftHashicorp "
                   "-master.electionTimeout=1s -master.volumeSizeLimitMB=1024 -volume.max=30 "
                   "-filer.localSocket=filer.sock -s3.localSocket=s3.sock "
                   + " ".join(f"-{name}={port}" for name, port in self.ports.items()))
        self.client_env = {"AWS_ACCESS_KEY_ID": "key", "AWS_SECRET_ACCESS_KEY": "secret", "AWS_REGION": "us-east-1",
                           "AWS_ENDPOINT": f"https://localhost:{self.ports['s3.port.https']}",
                           "SSL_CERT_FILE": str(self.folder / "ca.pem")}

    def destroy(self):
        super().destroy()
        # SeaweedFS has no flag for the place of these sockets.
        for port in self.ports.values():
            for socket_file in Path("/tmp").glob(f"seaweedfs-*-{port}.sock"):
                socket_file.unlink()

    def wait(self):
        until("the bucket accepts objects", lambda: self.call("probe", "PUT", b"probe"))
        until("S3 is served", lambda: http(self.ports["s3.port"], "/healthz") is not None)

    def call(self, path, method="GET", data=None):
        """Accesses an object or a prefix through the API of the filer, which needs no signature."""
        return http(self.ports["filer.port"], f"/buckets/{BUCKET}/{path}", method, data)

    def names(self, prefix):
        entries = json.loads(self.call(f"{prefix}/?limit=10000"))["Entries"] or []
        return [entry["FullPath"].rsplit("/", 1)[1] for entry in entries]


class Cluster(Processes):
    """etcd, 3 shard-nodes and 2 routers."""

    def launch(self, client_env):
        for kind in ("root", "internal"):
            (self.folder / kind).write_text(self.run(f"token generate {kind}").stdout)
        self.env |= {"FULCRUM__AUTH__REQUIRED": "true", "FULCRUM__AUTH__ROOT_TOKEN_FILE": "root",
                     "FULCRUM__AUTH__INTERNAL_SECRET_FILE": "internal"}
        etcd, peers = (f"http://127.0.0.1:{self.port()}" for _ in range(2))
        self.start("etcd", f"{os.environ.get('FULCRUM_ETCD', 'etcd')} --data-dir etcd --listen-client-urls {etcd} "
                   f"--advertise-client-urls {etcd} --listen-peer-urls {peers} --initial-cluster default={peers} "
                   f"--initial-advertise-peer-urls {peers}")
        self.metrics, listen = {}, {}
        programs = {f"n{n}": f"fulcrum-shard-node --node {n} --zone zone-{n} --data-dir n{n}" for n in (1, 2, 3)}
        for name, program in (programs | {"r1": "fulcrum-router", "r2": "fulcrum-router"}).items():
            listen[name], self.metrics[name] = f"127.0.0.1:{self.port()}", self.port()
            self.start(name, f"{program} --etcd {etcd} --listen {listen[name]} "
                       f"--metrics-listen 127.0.0.1:{self.metrics[name]}")
        self.env |= client_env | {"FULCRUM_ROUTER": f"{listen['r1']},{listen['r2']}", "FULCRUM_TOKEN_FILE": "root"}
        for port in self.metrics.values():
            until("all processes are ready", lambda: http(port, "/readyz") is not None)
        until("the cluster has 3 nodes", lambda: len(self.json("status")["nodes"]) == 3)

    def begin(self, arguments, **env):
        """Starts `fulcrum`. The long deadline allows for a busy machine."""
        command = ["fulcrum", "--deadline", "30s", *arguments.split()]
        pipe = subprocess.PIPE
        process = subprocess.Popen(command, cwd=self.folder, env=self.env | env, stdout=pipe, stderr=pipe, text=True)
        self.running[f"fulcrum-{process.pid}"] = process
        return process

    def finish(self, process, code=0):
        output, errors = process.communicate(timeout=TIMEOUT)
        assert process.returncode == code, f"{process.args}: exit code {process.returncode}\n{output}{errors}"
        return subprocess.CompletedProcess(process.args, code, output, errors)

    def run(self, arguments, code=0, **env):
        return self.finish(self.begin(arguments, **env), code)

    def json(self, arguments):
        return json.loads(self.run(f"{arguments} -o json").stdout)

    def load(self, keyspace, options, records):
        """Creates a keyspace with these records of JSON Lines."""
        with (self.folder / "records.jsonl").open("w") as file:
            file.writelines(json.dumps(record) + "\n" for record in records)
        self.run(f"keyspace create {keyspace} {options}")
        self.run(f"import {keyspace} records.jsonl")

    def records(self, keyspace):
        return sorted(self.run(f"export {keyspace} --format jsonl").stdout.splitlines())

    def metric(self, process, name):
        lines = http(self.metrics[process], "/metrics").decode().splitlines()
        return next((float(line.split()[1]) for line in lines if line.startswith(f"{name} ")), None)
