"""Rules about certificates and tokens, for all objects that the chart renders.

planted_encryption.py tests each rule with a mistake that violates it.
"""

import fnmatch

from objects import containers, is_hook, name, named, of_kind, pods, selected, workloads

ROLE = "fulcrum-service"
NAMESPACE_OF_NAMES = ".svc.cluster.local"
FILES = ("CERT", "KEY", "CA")


def secrets_are_seen_to_change(objects):
    """A file that is mounted by subPath never changes in a running pod, so a renewed certificate would not be read."""
    for thing, pod, container in containers(objects):
        secrets = {volume["name"] for volume in pod.get("volumes", []) if "secret" in volume}
        for mount in container.get("volumeMounts", []):
            if mount["name"] not in secrets:
                continue
            if "subPath" in mount:
                yield f"{name(thing)}: {mount['name']} is mounted by subPath, so it never changes in a running pod"
            if mount.get("readOnly") is not True:
                yield f"{name(thing)}: {mount['name']} is not mounted read-only"
        for volume in pod.get("volumes", []):
            if volume.get("secret", {"defaultMode": 0}).get("defaultMode", 0o644) & 0o007:
                yield f"{name(thing)}: all users of the pod can read {volume['name']}"


def encryption_is_whole(objects):
    """A process has all three TLS files or none, and --insecure-listen only if a port is unencrypted."""
    on = set()
    for thing, _, container in _processes(objects):
        variables = _variables(container)
        files = [variables.get(f"FULCRUM__TLS__{file}") for file in FILES]
        on.add(any(files))
        mounts = [mount["mountPath"] for mount in container.get("volumeMounts", [])]
        for file, path in zip(FILES, files):
            if any(files) and (path is None or path.rpartition("/")[0] not in mounts):
                yield f"{name(thing)}: no volume contains the file of tls.{file.lower()}"
        if ("--insecure-listen" in container["args"]) == _metrics_encrypted(variables):
            yield f"{name(thing)}: --insecure-listen must be set if a port is unencrypted, and only then"
    if len(on) > 1:
        yield "only some processes are encrypted, so they cannot connect to each other"


def probes_speak_as_metrics_do(objects):
    for thing, _, container in _processes(objects):
        wanted = "HTTPS" if _metrics_encrypted(_variables(container)) else "HTTP"
        for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
            if container.get(probe, {}).get("httpGet", {}).get("scheme", "HTTP") != wanted:
                yield f"{name(thing)}: {probe} does not use {wanted}"
    for monitor in of_kind(objects, "ServiceMonitor"):
        encrypted = any(_metrics_encrypted(_variables(container)) for _, _, container in _processes(objects))
        for endpoint in monitor["spec"]["endpoints"]:
            if (endpoint.get("scheme") == "https") != encrypted:
                yield f"{name(monitor)}: does not use the scheme of the metrics port"
            if encrypted and endpoint.get("tlsConfig", {}).get("serverName") != ROLE:
                yield f"{name(monitor)}: does not check the role, although certificates contain no pod addresses"


def certificates_have_their_names(objects):
    certificates = {thing["spec"]["secretName"]: thing for thing in of_kind(objects, "Certificate")}
    if not certificates:
        return
    used = set()
    for thing, pod in pods(objects):
        for volume in (volume for volume in pod.get("volumes", []) if volume["name"] == "tls"):
            secret = volume["secret"]["secretName"]
            used.add(secret)
            if secret not in certificates:
                yield f"{name(thing)}: no Certificate creates the secret {secret}"
            elif is_hook(thing):
                yield from _of_client(certificates[secret])
            else:
                yield from _of_process(certificates[secret], thing, objects)
    for secret in sorted(certificates.keys() - used):
        yield f"{name(certificates[secret])}: no pod mounts its secret"


def tokens_are_asked_for_by_all(objects):
    required = set()
    for thing, pod, container in _processes(objects):
        variables = _variables(container)
        required.add(variables.get("FULCRUM__AUTH__REQUIRED"))
        there = {}
        for mount in container.get("volumeMounts", []):
            volume = next((volume for volume in pod.get("volumes", []) if volume["name"] == mount["name"]), {})
            for item in volume.get("secret", {}).get("items", []):
                there[f"{mount['mountPath']}/{item['path']}"] = item["key"]
        for key in ("INTERNAL_SECRET_FILE", "ROOT_TOKEN_FILE"):
            path = variables.get(f"FULCRUM__AUTH__{key}")
            if path is not None and path not in there:
                yield f"{name(thing)}: no volume contains the file of auth.{key.lower()}"
    if len(required) > 1:
        yield "only some services require tokens"


RULES = [
    secrets_are_seen_to_change, encryption_is_whole, probes_speak_as_metrics_do, certificates_have_their_names, tokens_are_asked_for_by_all,
]


def _processes(objects):
    """Returns the containers of Fulcrum's processes, without etcd and hooks."""
    for thing, pod, container in containers(objects):
        if any(word.startswith("fulcrum-") for word in container.get("command", [])):
            yield thing, pod, container


def _variables(container):
    return {variable["name"]: variable.get("value") for variable in container.get("env", [])}


def _metrics_encrypted(variables):
    return variables.get("FULCRUM__TLS__CERT") is not None and variables.get("FULCRUM__TLS__METRICS") == "true"


def _of_client(certificate):
    if ROLE in certificate["spec"]["dnsNames"]:
        yield f"{name(certificate)}: a client's certificate has the role, which gives full access"
    if "client auth" not in certificate["spec"]["usages"]:
        yield f"{name(certificate)}: lacks the usage client auth"


def _of_process(certificate, workload, objects):
    names = certificate["spec"]["dnsNames"]
    if ROLE not in names:
        yield f"{name(certificate)}: lacks the role {ROLE}"
    if not {"server auth", "client auth"} <= set(certificate["spec"]["usages"]):
        yield f"{name(certificate)}: needs the usages server auth and client auth"
    for wanted in ["localhost"] + _addresses(workload, objects):
        if not any(fnmatch.fnmatchcase(wanted, one) and wanted.count(".") == one.count(".") for one in names):
            yield f"{name(certificate)}: lacks the name {wanted}"


def _addresses(workload, objects):
    """Returns the names of the workload's Services, and for a StatefulSet also that of its first pod."""
    found = []
    for service in of_kind(objects, "Service"):
        if workload in selected(objects, service["spec"]["selector"]):
            own, namespace = service["metadata"]["name"], service["metadata"]["namespace"]
            found += [own, f"{own}.{namespace}", f"{own}.{namespace}.svc", f"{own}.{namespace}{NAMESPACE_OF_NAMES}"]
    if workload["kind"] == "StatefulSet":
        service = named(objects, "Service", workload["spec"]["serviceName"])["metadata"]
        pod = f"{workload['metadata']['name']}-0"
        found.append(f"{pod}.{service['name']}.{service['namespace']}{NAMESPACE_OF_NAMES}")
    return found
