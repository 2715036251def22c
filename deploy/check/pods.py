"""Checks what the chart's pods may reach and must trust, and when Kubernetes restarts etcd."""

from collections.abc import Iterator
from typing import Any

import chart
from platform_values import TEMPLATES


def _pods(*files: str) -> Iterator[tuple[str, Any]]:
    """Yields the component and the specification of each pod, with these files of values."""
    for thing in chart.render([chart.VALUES / file for file in files]):
        if thing["kind"] in TEMPLATES:
            yield thing["metadata"]["labels"]["app.kubernetes.io/component"], TEMPLATES[thing["kind"]](thing)["spec"]


def shared_backup_account() -> Iterator[str]:
    """The backup's account can have a role in the cloud, which no other pod may get."""
    accounts = {component: pod["serviceAccountName"] for component, pod in _pods("unattended.yaml")}
    backup = accounts.pop("backup")
    for component, account in accounts.items():
        if account == backup:
            yield f"{component} has the service account of the backup"


def without_trust_bundle() -> Iterator[str]:
    """A pod that trusts only the authority in its own secret rejects its peers after that authority is renewed."""
    bundle = {"configMap": {"name": "fulcrum-authorities", "items": [{"key": "bundle.pem", "path": "ca.crt"}]}}
    for component, pod in _pods("tls-cert-manager-values.yaml", "unattended.yaml"):
        projected = [volume["projected"] for volume in pod.get("volumes", []) if "projected" in volume]
        sources = [source for volume in projected for source in volume["sources"]]
        if component not in ("etcd", "setup") and bundle not in sources:
            yield f"{component} ignores tls.trustBundle"


def probes_of_a_full_etcd() -> Iterator[str]:
    """A full etcd fails each probe that does not exclude its alarm."""
    etcd = dict(_pods())["etcd"]["containers"][0]
    for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
        if "exclude=NOSPACE" not in etcd[probe]["httpGet"]["path"]:
            yield f"the {probe} fails while etcd is full"


def access_to_secrets() -> Iterator[str]:
    """Only the pod `setup` has a Role, and only for objects of its release. No pod mounts the key of an authority."""
    for role in (thing for thing in chart.render([]) if thing["kind"] == "Role"):
        for rule in role["rules"]:
            if not rule.get("resourceNames"):
                yield f"the Role reaches all {rule['resources']}"
            if rule["resources"] != ["secrets"] and rule["verbs"] != ["get"]:
                yield f"the Role can change {rule['resources']}"

    secrets = {"test": {"fulcrum-client"}, "backup": {"fulcrum-client"}, "etcd": {"fulcrum-setup-etcd"}, "setup": set()}
    for component, pod in _pods("unattended.yaml"):
        mounted = {volume["secret"]["secretName"] for volume in pod.get("volumes", []) if "secret" in volume}
        if mounted != secrets.get(component, {"fulcrum-setup-etcd", "fulcrum-setup-service"}):
            yield f"{component} mounts {sorted(mounted)}"
        if (pod["serviceAccountName"] == "fulcrum-setup") != (component == "setup"):
            yield f"{component} has the account {pod['serviceAccountName']}"
