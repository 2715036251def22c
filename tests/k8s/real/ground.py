"""Shared code of the steps: commands, the state of the cluster, load, and the release.

A failed check raises `Failed`, which ends the test.
"""

import json
import os
import pathlib
import subprocess
import threading
import time

import helm_python as helm
import yaml

NAMESPACE = RELEASE = "fulcrum"
MACHINES = [f"fulcrum-k8s-{number}" for number in (1, 2, 3)]
KEYSPACE = "real"
MARKER = "written before all steps"

STEPS = {}


class Failed(Exception):
    """A check of a step failed."""


def step(function):
    STEPS[function.__name__.replace("_", "-")] = function
    return function


def check(holds, otherwise):
    if not holds:
        raise Failed(otherwise)


def run(command, within=120, good=(0,), only_out=False, variables=None, text=None):
    """Runs a command and returns its output. An unexpected exit code fails the step."""
    words, environment = [str(word) for word in command], {**os.environ, **(variables or {})}
    done = subprocess.run(words, capture_output=True, text=True, timeout=within, env=environment, input=text)
    check(done.returncode in good, f"{' '.join(map(str, command))}: exit code {done.returncode}\n{done.stdout}{done.stderr}")
    return done.stdout if only_out else done.stdout + done.stderr


def kubectl(*words, within=120, good=(0,)):
    return run(["kubectl", "-n", NAMESPACE, *words], within, good)


def get(*words):
    return json.loads(kubectl("get", *words, "-o", "json"))


def until(what, within, so):
    """Waits until `so` returns true, and returns the time in seconds. Fails the step after `within` seconds."""
    began = time.monotonic()
    while True:
        try:
            if so():
                return time.monotonic() - began
            why = ""
        except Failed as failed:
            why = f": {failed}"
        check(time.monotonic() - began < within, f"not reached within {within} s: {what}{why}")
        time.sleep(0.5)


def pods(component):
    return get("pods", "-l", f"app.kubernetes.io/component={component}")["items"]


def is_ready(pod):
    conditions = pod["status"].get("conditions", [])
    ready = any(one["type"] == "Ready" and one["status"] == "True" for one in conditions)
    return ready and "deletionTimestamp" not in pod["metadata"]


def all_ready(numbers):
    return all(sum(map(is_ready, pods(component))) == number == len(pods(component)) for component, number in numbers.items())


NORMAL = {"shard-node": 3, "router": 2, "coordinator": 2, "etcd": 3}


class Load:
    """Sends requests during a step and counts them. Two instances of `fulcrum bench` overlap, so the load is continuous."""

    ROUND = 8

    def __init__(self, test):
        self.test, self.over = test, threading.Event()
        self.answered, self.failed, self.rounds = 0, [], 0
        self.threads = [threading.Thread(target=self.repeat, args=(turn,)) for turn in range(2)]

    def repeat(self, turn):
        time.sleep(turn * self.ROUND / 2)
        while not self.over.is_set():
            words = ["bench", "load", "--skip-load", "--workload", "A", "--clients", "1", "--records", "1000", "-o", "json"]
            try:
                result = json.loads(self.test.client(*words, "--duration", f"{self.ROUND}s", "--deadline", "5s", only_out=True))
            except (Failed, ValueError) as error:
                self.failed.append(str(error))
                continue
            self.answered += sum(operation["answered"] for operation in result["operations"])
            self.failed += [f"{error['count']} x {error['operation']}: {error['code']}" for error in result["errors"]]
            self.rounds += 1

    def __enter__(self):
        for thread in self.threads:
            thread.start()
        time.sleep(self.ROUND)
        return self

    def __exit__(self, kind, error, trace):
        self.over.set()
        for thread in self.threads:
            thread.join()
        if error is None:
            check(self.answered > 500, f"only {self.answered} requests were answered, which is too little load")

    def unharmed(self):
        check(not self.failed, f"requests failed: {'; '.join(self.failed)}")
        return f"none of {self.answered} requests failed"

    def counted(self):
        return f"{self.answered} requests were answered, failed: {'; '.join(self.failed) or 'none'}"


def merge(values, more):
    """Merges values like Helm: mappings are merged, everything else is replaced."""
    for key, value in more.items():
        if isinstance(value, dict) and isinstance(values.get(key), dict):
            merge(values[key], value)
        else:
            values[key] = value


class Test:
    def __init__(self, root, fulcrum, image, prometheus, more):
        self.root, self.fulcrum, self.prometheus = pathlib.Path(root), fulcrum, prometheus
        # Environment variables with the certificates and token of clients.
        self.shows = {}
        self.chart = self.root / "deploy/helm/fulcrum"
        self.values = yaml.safe_load((self.root / "tests/k8s/real/values.yaml").read_text())
        if more:
            merge(self.values, yaml.safe_load(pathlib.Path(more).read_text()))
        self.values["image"]["repository"], self.values["image"]["tag"] = image.rsplit(":", 1)

    def routers(self):
        """Returns the routers' node port address on every node, so that clients survive the failure of any node."""
        port = get("service", "fulcrum-router")["spec"]["ports"][0]["nodePort"]
        nodes = json.loads(run(["kubectl", "get", "nodes", "-o", "json"]))["items"]
        return ",".join(f"{node['status']['addresses'][0]['address']}:{port}" for node in nodes)

    def client(self, *words, good=(0,), within=60, only_out=False):
        return run([self.fulcrum, *words, "--router", self.routers()], within, good, only_out, self.shows)

    def config(self):
        return helm.Config(namespace=NAMESPACE)

    def install(self):
        with self.config() as config:
            config.install(str(self.chart), RELEASE, self.values, wait="watcher", timeout=240, create_namespace=True)

    def upgrade(self, change):
        values = json.loads(json.dumps(self.values))
        for component, own in change.items():
            values[component].update(own)
        with self.config() as config:
            config.upgrade(str(self.chart), RELEASE, values, wait="watcher", timeout=300)

    def whole(self):
        """Returns whether `fulcrum status` reports all replicas as in sync."""
        status = json.loads(self.client("status", "-o", "json", only_out=True))
        return all(len(group["in_sync"]) == len(group["replicas"]) for group in status["groups"])

    def healed(self):
        for machine in MACHINES:
            run(["docker", "unpause", machine], good=(0, 1))
            run(["kubectl", "uncordon", machine])

    def settled(self, numbers=None):
        until("all pods are ready", 240, lambda: all_ready(numbers or NORMAL))
        until("all replicas are in sync", 120, self.whole)

    def rolled(self, values, component):
        """Replaces every pod of a component by an upgrade, under load."""
        self.settled()
        before = {pod["metadata"]["uid"] for pod in pods(component)}
        with Load(self) as load:
            self.upgrade({values: {"podAnnotations": {"test/turn": str(time.time())}}})
            until(f"every {component} pod is replaced", 240, lambda: before.isdisjoint(pod["metadata"]["uid"] for pod in pods(component)))
            self.settled()
        return load.unharmed()


def clear(test):
    """Removes the release and its claims, and empties the volumes."""
    run(["kubectl", "create", "namespace", NAMESPACE], good=(0, 1))
    with test.config() as config:
        config.uninstall(RELEASE, timeout=120, ignore_not_found=True)
    until("all pods are gone", 180, lambda: not get("pods")["items"])
    kubectl("delete", "pvc", "--all")
    for volume in json.loads(run(["kubectl", "get", "pv", "-o", "json"]))["items"]:
        claim = volume["spec"].get("claimRef")
        if not claim or claim["namespace"] != NAMESPACE:
            continue
        machine, _, number = volume["metadata"]["name"].rpartition("-")
        run(["docker", "exec", machine, "find", f"/var/local/volumes/{number}", "-mindepth", "1", "-delete"])
        run(["kubectl", "patch", "pv", volume["metadata"]["name"], "--type=json", "-p", '[{"op": "remove", "path": "/spec/claimRef"}]'])


def begin(test):
    """Installs a release on empty volumes, with the data that the steps need. Returns how long its pods took to be ready."""
    clear(test)
    began = time.monotonic()
    test.install()
    check(all_ready(NORMAL), "helm returned, but not all pods are ready")
    took = time.monotonic() - began
    test.client("keyspace", "create", KEYSPACE, "--groups", "4", "--replication-factor", "3", "--mode", "sync")
    test.client("put", KEYSPACE, "marker", MARKER)
    test.client("bench", "load", "--workload", "A", "--clients", "2", "--records", "1000", "--duration", "1s")
    return took


def hook(test):
    """Runs `helm test`."""
    with test.config() as config:
        result = config.test(RELEASE, timeout=120, logs=True)
    check("moved it in a transaction" in result["logs"], f"helm test failed: {result['logs']}")
    return "helm test wrote, read and ran a transaction"
