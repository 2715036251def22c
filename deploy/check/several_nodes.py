"""Checks that all objects follow shardNode.nodesPerPod, with the values of helm/ci/large-machines.yaml."""

import chart

FILE = chart.VALUES / "large-machines.yaml"
CORES, NODES = 16, 12


def render(*values):
    """Returns the objects by kind and name."""
    things = chart.render([FILE], "--set=monitoring.serviceMonitor.enabled=true", *(f"--set={text}" for text in values))
    return {(thing["kind"], thing["metadata"]["name"].removeprefix("fulcrum-")): thing.get("spec") for thing in things}


def nodes(specs):
    return specs["StatefulSet", "shard-node"]["template"]["spec"]["containers"]


def variable(container, name):
    return {entry["name"]: entry.get("value", entry.get("valueFrom")) for entry in container["env"]}.get(name)


def settings(name, *values):
    """Returns a setting of each node."""
    return [variable(node, f"FULCRUM__SHARD_NODE__{name}") for node in nodes(render(*values))]


def hook_nodes(step, *values):
    return variable(render(*values)["Pod", f"{step}-nodes"]["containers"][0], "NODES").split()


def cores(container):
    request = container["resources"]["requests"]["cpu"]
    return int(request[:-1]) / 1000 if request.endswith("m") else int(request)


def comparisons():
    """Yields a subject, what the chart renders, and what it must render."""
    specs = render()
    ports = [{port["name"]: port["containerPort"] for port in node["ports"]} for node in nodes(specs)]
    grpc, metrics = [[*pair][0] for pair in ports], [[*pair][1] for pair in ports]
    yield "ports", [[*pair.values()] for pair in ports], [[7401 + index, 9400 + index] for index in range(NODES)]
    yield "indexes", [node["args"][-1] for node in nodes(specs)], [f"--index={index}" for index in range(NODES)]
    for probe in ["startupProbe", "livenessProbe", "readinessProbe"]:
        yield probe, [node[probe]["httpGet"]["port"] for node in nodes(specs)], metrics

    published = {port["targetPort"]: port["port"] for port in specs["Service", "shard-node"]["ports"]}
    yield "the Service", published, {name: number for pair in ports for name, number in pair.items()}
    rules = specs["NetworkPolicy", "shard-node"]["ingress"]
    yield "the NetworkPolicy", [[port["port"] for port in rule["ports"]] for rule in rules], [grpc, metrics]
    endpoints = specs["ServiceMonitor", "monitoring"]["endpoints"]
    yield "the ServiceMonitor", [endpoint["port"] for endpoint in endpoints], metrics
    steps = [step for endpoint in endpoints for step in endpoint["relabelings"] if step["targetLabel"] == "instance"]
    yield "distinct instances", len({step.get("replacement") for step in steps}), NODES

    yield "memory", settings("MEMORY"), ["1024MiB"] * NODES
    yield "memory of a decimal limit", settings("MEMORY", "shardNode.resources.limits.memory=4.5G")[0], "1072MiB"
    yield "memory from shardNode.config", settings("MEMORY", "shardNode.config=shard_node.memory = '2GiB'")[0], None
    yield "machine", settings("MACHINE", "distinctMachines=1")[0], {"fieldRef": {"fieldPath": "metadata.name"}}

    fourth_pod = [f"n{400 + index}" for index in range(NODES)]
    yield "drain of a pod", hook_nodes("drain", "shardNode.resize.from=4"), fourth_pod
    yield "drain of an index", hook_nodes("drain", "shardNode.resize.fromNodesPerPod=13"), ["n112", "n212", "n312"]
    yield "new nodes", hook_nodes("admit", "shardNode.resize.fromNodesPerPod=11"), ["n111", "n211", "n311"]
    yield "nodes for a rollback", hook_nodes("pre-rollback")[-2:], ["n310", "n311"]

    pods = [spec["template"]["spec"] for (kind, _), spec in specs.items() if kind in ("StatefulSet", "Deployment")]
    requested = sum(cores(container) for pod in pods for container in pod["containers"])
    yield "a core of each machine stays free", requested <= CORES - 1, True


def findings():
    for subject, found, expected in comparisons():
        if found != expected:
            yield f"{subject}: expected {expected}, found {found}"
