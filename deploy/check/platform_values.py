"""Checks that the values of helm/ci/platform.yaml take effect. The schema alone would also accept ignored values."""

import yaml

import chart

FILE = chart.VALUES / "platform.yaml"
TEMPLATES = {
    "Pod": lambda thing: thing,
    "Deployment": lambda thing: thing["spec"]["template"],
    "StatefulSet": lambda thing: thing["spec"]["template"],
    "CronJob": lambda thing: thing["spec"]["jobTemplate"]["spec"]["template"],
}


def pod_checks(kind, pod, values):
    """Returns whether each value has reached a pod."""
    spec, wanted = pod["spec"], values["router"]
    containers = spec["containers"] + spec.get("initContainers", [])
    security = spec["securityContext"]
    checks = {
        "global.imageRegistry": all(
            container["image"].startswith(values["global"]["imageRegistry"] + "/") and "quay" not in container["image"]
            for container in containers
        ),
        "userId": not {"runAsUser", "runAsGroup", "fsGroup"} & security.keys(),
        "podLabels": wanted["podLabels"].items() <= pod["metadata"]["labels"].items(),
        "affinity": spec.get("affinity", {}).get("nodeAffinity") == wanted["affinity"]["nodeAffinity"],
        "podSecurityContext": security["runAsNonRoot"] and security.get("supplementalGroups") == [2000],
        "securityContext": all(
            container["securityContext"]["capabilities"] and not container["securityContext"]["readOnlyRootFilesystem"]
            for container in containers
        ),
    }
    if kind != "Pod":
        checks["extraVolumes"] = wanted["extraVolumes"][0] in spec.get("volumes", [])
        checks["extraVolumeMounts"] = wanted["extraVolumeMounts"][0] in containers[0].get("volumeMounts", [])
    if kind in ("Deployment", "StatefulSet"):
        checks["spread"] = "podAntiAffinity" in spec["affinity"]
    return checks


def object_checks(thing, values):
    """Returns whether each value has reached an object."""
    kind, metadata, monitoring = thing["kind"], thing["metadata"], values["monitoring"]
    if kind in TEMPLATES:
        # The pod `setup` takes the same values as a hook.
        return pod_checks("Pod" if metadata["name"] == "fulcrum-setup" else kind, TEMPLATES[kind](thing), values)
    if kind == "Service" and metadata["name"] == "fulcrum-router":
        return {"preferSameZone": thing["spec"].get("trafficDistribution") == "PreferClose"}
    if kind == "ConfigMap" and "grafana_dashboard" in metadata["labels"]:
        return {"folder": metadata.get("annotations") == {"grafana_folder": monitoring["dashboards"]["folder"]}}
    if kind == "ServiceMonitor":
        endpoint = thing["spec"]["endpoints"][0]
        keys = ["relabelings", "metricRelabelings"]
        return {key: endpoint.get(key, [])[-1:] == monitoring["serviceMonitor"][key] for key in keys}
    if kind == "PrometheusRule":
        omitted = alerts(chart.load(chart.FOLDER / "files/rules/alerts.yml")) - alerts(thing["spec"])
        return {"disabledAlerts": omitted == set(monitoring["prometheusRule"]["disabledAlerts"])}
    return {}


def alerts(rules):
    return {rule["alert"] for group in rules["groups"] for rule in group["rules"] if "alert" in rule}


def findings():
    values = yaml.safe_load(FILE.read_text())
    for thing in chart.render([FILE]):
        for value, holds in object_checks(thing, values).items():
            if not holds:
                yield f"{thing['kind']} {thing['metadata']['name']} ignores {value}"
