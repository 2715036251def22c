"""Checks the hooks for a change of shardNode.replicas. Runs their script with a stand-in for `fulcrum`."""

import os
import pathlib
import subprocess
import tempfile

import chart
import invariants
import schemas
from objects import is_hook

# Logs its arguments. n4 cannot be drained, n7 never joined the cluster, and no drain completes within 1 ms.
STAND_IN = """#!/bin/sh
shift
echo "$*" >> "$0.log"
case "$*" in
*--abort) case "$2" in n7) echo "n7 is not in the cluster map" >&2; exit 1 ;; esac ;;
"drain n4 "*) exit 1 ;;
*n7*) echo "n7 is not in the cluster map" >&2; exit 1 ;;
*1ms) exit 5 ;;
esac
"""

START, WAIT = "drain {} --within 1ms".format, "drain {} --within 3600s".format

# The numbers of shard-nodes before and after, and the exit code and commands of each hook.
CASES = [
    (5, 5, {}),
    (5, 7, {"pre-upgrade": (0, ["drain n6 --abort", "drain n7 --abort"])}),
    (7, 4, {
        "pre-upgrade": (0, [START("n5"), START("n6"), START("n7"), WAIT("n5"), WAIT("n6")]),
        "post-upgrade": (0, ["remove n5", "remove n6", "remove n7"]),
    }),
    (4, 2, {
        "pre-upgrade": (1, [START("n3"), START("n4"), "drain n3 --abort"]),
        "post-upgrade": (0, ["remove n3", "remove n4"]),
    }),
]


def findings(folder, good, version):
    found = []
    for before, after, expected in CASES:
        objects = chart.render(folder, _resized({"test": {"replicationFactor": 1}}, before, after), version)
        done = {_hook(pod): _run(pod) for pod in _resizers(objects)}
        if done != expected:
            found.append(f"from {before} to {after} nodes: the hooks did {done}, expected {expected}")
    for file, values in good.items():
        objects = chart.render(folder, _resized(values, 9, 7), version)
        here = invariants.findings(objects) + schemas.findings(objects, version)
        hooks = [_access(thing) for thing in objects if is_hook(thing)]
        if hooks != hooks[:1] * 3:
            here.append("the two hooks do not have the labels, certificate and token of helm test")
        found += [f"{file}: {finding}" for finding in here]
    return found


def _resized(values, before, after):
    return values | {"shardNode": values.get("shardNode", {}) | {"replicas": after, "resize": {"from": before}}}


def _hook(thing):
    return thing["metadata"]["annotations"]["helm.sh/hook"]


def _resizers(objects):
    return [thing for thing in objects if is_hook(thing) and _hook(thing) != "test"]


def _access(pod):
    variables = [variable for variable in pod["spec"]["containers"][0]["env"] if variable["name"].startswith(("FULCRUM_", "TOKEN_"))]
    return pod["metadata"]["labels"], variables, pod["spec"].get("volumes")


def _run(pod):
    """Returns the exit code of a hook's script, and the `fulcrum node` commands that it ran."""
    container = pod["spec"]["containers"][0]
    with tempfile.TemporaryDirectory() as folder:
        tool = pathlib.Path(folder) / "fulcrum"
        tool.write_text(STAND_IN)
        tool.chmod(0o755)
        env = {variable["name"]: variable["value"] for variable in container["env"]} | {"PATH": f"{folder}:{os.defpath}"}
        done = subprocess.run(container["command"] + container["args"], env=env, capture_output=True, timeout=60)
        return done.returncode, tool.with_suffix(".log").read_text().splitlines()
