"""Checks what the chart's pods may reach and must trust, and how they run etcd."""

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


def settings_of_etcd_versions() -> Iterator[str]:
    """etcd 3.5 knows only the old name of this setting, 3.7 only the new one, and 3.6 does not start with both."""
    new = "ETCD_PEER_SKIP_CLIENT_SAN_VERIFICATION"
    old = "ETCD_EXPERIMENTAL_PEER_SKIP_CLIENT_SAN_VERIFICATION"
    for tag, expected in {"v3.5.37": old, "v3.6.18": new, "3.7.5-0": new}.items():
        objects = chart.render([], f"--set=etcd.image.tag={tag}", "--show-only=templates/etcd.yaml")
        (members,) = (thing for thing in objects if thing["kind"] == "StatefulSet")
        names = {variable["name"] for variable in members["spec"]["template"]["spec"]["containers"][0]["env"]}
        if names & {old, new} != {expected}:
            yield f"etcd {tag} must get only {expected}"


def other_etcd_in_compose() -> Iterator[str]:
    """Compose must follow the chart, so that one change of the version reaches both."""
    image = dict(_pods())["etcd"]["containers"][0]["image"]
    if f"${{ETCD_IMAGE:-{image}}}" not in (chart.DEPLOY / "compose.yaml").read_text():
        yield f"compose.yaml does not run {image}"


def stages_without_right_to_delete() -> Iterator[str]:
    """A stage changes the owners of its Secrets. On OpenShift, that needs the right to delete them."""
    (role,) = (thing for thing in chart.render([]) if thing["kind"] == "Role")
    may = {
        verb: {name for rule in role["rules"] if verb in rule["verbs"] for name in rule["resourceNames"]}
        for verb in ("patch", "delete")
    }
    stages = {name for name in may["patch"] if name.startswith("fulcrum-setup-stage")}
    for name in sorted(stages ^ may["delete"]):
        yield f"the Role must delete exactly the Secrets of the stages, but differs in {name}"
