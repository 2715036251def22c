"""Steps on a release with the default values: without encryption and tokens."""

import json
import subprocess

import yaml

from ground import KEYSPACE, MACHINES, MARKER, NAMESPACE, NORMAL, RELEASE
from ground import Load, all_ready, begin, check, get, hook, is_ready, kubectl, pods, run, step, until


@step
def install(test):
    took = begin(test)
    return f"{sum(NORMAL.values())} pods ready after {took:.0f} s"


@step
def helm_test(test):
    return hook(test)


@step
def kustomize(test):
    """Checks that the API server accepts the overlays, without the features that Kubernetes 1.20 lacks."""
    newer = {"policy/v1": "policy/v1beta1", "autoscaling/v2": "autoscaling/v2beta2"}
    seen = set()
    number = 0
    for overlay in sorted((test.root / "k8s/overlays").iterdir()):
        objects = [one for one in yaml.safe_load_all(run(["kubectl", "kustomize", overlay], only_out=True)) if one]
        for one in objects:
            if one["apiVersion"] in newer:
                seen.add(one["apiVersion"])
                one["apiVersion"] = newer[one["apiVersion"]]
            if one["kind"] == "StatefulSet":
                gone = {"minReadySeconds", "persistentVolumeClaimRetentionPolicy"} & set(one["spec"])
                seen |= {f"StatefulSet.spec.{field}" for field in gone}
                for field in gone:
                    del one["spec"][field]
        number += len(objects)
        text = yaml.safe_dump_all(objects)
        done = subprocess.run(
            ["kubectl", "create", "--dry-run=server", "--validate=true", "--namespace", NAMESPACE, "-f", "-"], input=text, capture_output=True, text=True, timeout=120
        )
        said = [line for line in done.stderr.splitlines() if "already exists" not in line and not line.startswith("Warning")]
        check(not said, f"{overlay.name}: " + "\n".join(said))
    return f"the server accepted {number} objects, without features that 1.20 lacks: {', '.join(sorted(seen)) or 'none'}"


@step
def upgrade_nodes(test):
    return test.rolled("shardNode", "shard-node")


@step
def upgrade_routers(test):
    return test.rolled("router", "router")


@step
def drain(test):
    test.settled()
    words = ["--ignore-daemonsets", "--delete-emptydir-data"]
    try:
        with Load(test) as load:
            run(["kubectl", "drain", MACHINES[0], *words, "--timeout=120s"], 140)
            second = run(["kubectl", "drain", MACHINES[1], *words, "--timeout=20s"], 60, good=(1,))
            check("disruption budget" in second, f"the second drain failed, but not because of a disruption budget: {second}")
            nodes = sum(map(is_ready, pods("shard-node")))
            check(nodes == 2, f"{nodes} shard-nodes are ready after one successful drain, expected 2")
    finally:
        test.healed()
    test.settled()
    check("shard-node" in second, f"the disruption budget of the shard-nodes had no effect: {second}")
    return f"one node was drained, and the disruption budget prevented a second drain; {load.unharmed()}"


@step
def pod_kill(test):
    test.settled()
    name = pods("shard-node")[0]["metadata"]["name"]
    with Load(test) as load:
        kubectl("delete", "pod", name, "--grace-period=0", "--force")
        test.settled()
    check(MARKER in test.client("get", KEYSPACE, "marker"), "a value written before is missing")
    return f"{name} restarted with its data; {load.counted()}"


@step
def container_kill(test):
    test.settled()
    pod = pods("shard-node")[1]
    status = pod["status"]["containerStatuses"][0]
    machine, container = pod["spec"]["nodeName"], status["containerID"].split("//")[1]
    run(["docker", "exec", machine, "docker", "kill", "-s", "KILL", container])
    name, before = pod["metadata"]["name"], status["restartCount"]
    took = until("the container has restarted", 60, lambda: get("pod", name)["status"]["containerStatuses"][0]["restartCount"] > before)
    test.settled()
    return f"the container of {name} restarted within {took:.0f} s"


@step
def node_pause(test):
    test.settled()
    machine = MACHINES[2]

    def state():
        node = json.loads(run(["kubectl", "get", "node", machine, "-o", "json"]))
        return next(one["status"] for one in node["status"]["conditions"] if one["type"] == "Ready")

    try:
        with Load(test) as load:
            run(["docker", "pause", machine])
            took = until("the node is not ready", 60, lambda: state() != "True")
            # A paused node still accepts connections, but never responds.
            others = ",".join(address for address in test.routers().split(",") if not address.startswith("172.31.9.13:"))
            run([test.fulcrum, "put", KEYSPACE, "while", "paused", "--deadline", "20s", "--router", others])
            check("paused" in run([test.fulcrum, "get", KEYSPACE, "while", "--router", others]), "a value written during the pause cannot be read")
            run(["docker", "unpause", machine])
            until("the node is ready", 60, lambda: state() == "True")
            test.settled()
    finally:
        test.healed()
    return f"not ready after {took:.0f} s; writes and reads succeeded meanwhile; {load.counted()}"


@step
def scale(test):
    test.settled()
    test.upgrade({"shardNode": {"replicas": 4}})
    until("the fourth node is ready", 120, lambda: all_ready({**NORMAL, "shard-node": 4}))
    nodes = json.loads(test.client("status", "-o", "json", only_out=True))["nodes"]
    check(len(nodes) == 4, f"the cluster has {len(nodes)} nodes")
    test.upgrade({"shardNode": {"replicas": 3}})
    test.settled()
    nodes = json.loads(test.client("status", "-o", "json", only_out=True))["nodes"]
    check(len(nodes) == 3, f"the hooks left {len(nodes)} nodes in the cluster map")
    check(MARKER in test.client("get", KEYSPACE, "marker"), "a value written before is missing")
    return "three nodes to four, and back to three by the hooks"


@step
def reinstall(test):
    test.settled()
    with test.config() as config:
        config.uninstall(RELEASE, timeout=120)
    until("all pods are gone", 180, lambda: not get("pods")["items"])
    claims = [claim["metadata"]["name"] for claim in get("pvc")["items"]]
    check(sum("shard-node" in claim for claim in claims) >= 3, f"only these claims remain: {claims}")
    test.install()
    test.settled()
    check(MARKER in test.client("get", KEYSPACE, "marker"), "the data of the old release is missing")
    return f"{len(claims)} claims remained, and the new release has their data"
