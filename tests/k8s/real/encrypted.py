"""Steps on a release with encryption and tokens: rejected calls, the audit log, Prometheus, upgrades and a new certificate.

`fulcrum cert dev` creates the certificates. The certificates and tokens are stored in a folder beside the kubeconfig,
so that later runs with --only find them.

Prometheus runs on this machine. Its configuration is derived from the chart's ServiceMonitor, as the Prometheus operator
does it. Debian's Prometheus has no service discovery for Kubernetes, so a file lists all endpoints with the same labels.

Not tested: cert-manager, the Prometheus operator, and service discovery while pods change.
"""

import contextlib
import json
import os
import pathlib
import shutil
import socket
import ssl
import subprocess
import time
import urllib.parse
import urllib.request

import helm_python as helm
import yaml

from ground import KEYSPACE, NAMESPACE, NORMAL, RELEASE
from ground import Load, begin, check, get, hook, kubectl, merge, pods, run, step, until

ROLE = "fulcrum-service"
ADDRESSES = [f"172.31.9.1{number}" for number in (1, 2, 3)]
OURS = ("shard-node", "router", "coordinator")
REFUSED = range(1, 128)
PROMETHEUS = "127.0.0.1:19490"


def folder():
    return pathlib.Path(os.environ["KUBECONFIG"]).parent / "encrypted"


def names():
    """Returns all names in the certificate, for connections from inside and outside the cluster."""
    services = [f"{RELEASE}-{component}" for component in ("router", "coordinator")]
    lengths = ("", f".{NAMESPACE}", f".{NAMESPACE}.svc", f".{NAMESPACE}.svc.cluster.local")
    return [service + length for service in services for length in lengths] + ADDRESSES


def certificates(test, into):
    words = [word for name in names() for word in ("--host", name)]
    run([test.fulcrum, "cert", "dev", "--dir", into, *words])


def secret(name, **files):
    """Creates or replaces a secret. A value is either a text or the path of a file."""
    words = [f"--from-literal={key}={value}" if isinstance(value, str) else f"--from-file={key}={value}" for key, value in files.items()]
    text = kubectl("create", "secret", "generic", name, *words, "--dry-run=client", "-o", "yaml")
    run(["kubectl", "-n", NAMESPACE, "apply", "-f", "-"], text=text)


def shown(authority="certs", client="certs", token=None):
    """Returns the environment of a client with these credentials. `None` omits the certificate or the token."""
    at = folder()
    shows = {"FULCRUM_TLS_CA": str(at / authority / "ca.pem")}
    if client:
        shows |= {"FULCRUM_TLS_CERT": str(at / client / "client.pem"), "FULCRUM_TLS_KEY": str(at / client / "client.key")}
    if token:
        shows["FULCRUM_TOKEN_FILE"] = str(at / token)
    return shows


def encrypted(test):
    """Uses the encrypted release from now on, with valid credentials."""
    check(folder().is_dir(), "there are no certificates; run the step encrypted-install first")
    merge(test.values, yaml.safe_load((test.root / "tests/k8s/real/encrypted-values.yaml").read_text()))
    test.shows = shown(token="root-token")


def token(test, name, right):
    made = run([test.fulcrum, "token", "create", name, "--right", right, "--router", test.routers()], only_out=True, variables=test.shows)
    keep(folder() / name, made)


def keep(file, text):
    file.touch(mode=0o600)
    file.write_text(text)


@step
def encrypted_install(test):
    at = folder()
    shutil.rmtree(at, ignore_errors=True)
    at.mkdir(mode=0o700)
    for which in ("certs", "strangers"):
        certificates(test, at / which)
    own = {name: at / "certs" / file for name, file in (("tls.crt", "service.pem"), ("tls.key", "service.key"), ("ca.crt", "ca.pem"))}
    root, internal = (json.loads(run([test.fulcrum, "token", "generate", what, "-o", "json"], only_out=True)) for what in ("root", "internal"))
    keep(at / "root-token", root["text"])
    run(["kubectl", "create", "namespace", NAMESPACE], good=(0, 1))
    secret("fulcrum-tls", **own)
    secret("fulcrum-client-tls", **own | {"tls.crt": at / "certs/client.pem", "tls.key": at / "certs/client.key"})
    secret("fulcrum-auth", **{"internal-secret": internal["text"], "root-token-hash": root["hash"]})
    encrypted(test)
    took = begin(test)
    token(test, "helm-test", "*:admin")
    token(test, "reader", f"{KEYSPACE}:read")
    secret("fulcrum-test-token", token=at / "helm-test")
    return f"{sum(NORMAL.values())} pods ready after {took:.0f} s, with probes over HTTPS; the root token created two others"


@step
def encrypted_helm_test(test):
    encrypted(test)
    return hook(test)


@step
def strangers(test):
    encrypted(test)
    ask = ["get", KEYSPACE, "marker", "--deadline", "5s"]
    put = ["put", KEYSPACE, "marker", "by a stranger", "--deadline", "5s"]
    cases = [
        ("no encryption", {}, ask, ""),
        ("no certificate", shown(client=None, token="reader"), ask, "requires a certificate"),
        ("a certificate of another authority", shown(client="strangers", token="reader"), ask, "does not trust the client's certificate"),
        ("no token", shown(), ask, "UNAUTHENTICATED"),
        ("a token without the right to write", shown(token="reader"), put, "PERMISSION_DENIED"),
    ]
    for name, shows, words, why in cases:
        test.shows = shows
        said = test.client(*words, "-o", "json", good=REFUSED)
        check(why in said, f"{name}: the error does not contain `{why}`: {said}")
    test.shows = shown(token="reader")
    said = test.client(*ask)
    check("by a stranger" not in said, f"a rejected write was applied: {said}")
    return "rejected: " + ", ".join(name for name, *_ in cases) + "; accepted: a certificate and a token with the right"


@step
def audit(test):
    encrypted(test)
    lines = []
    for component in ("router", "coordinator"):
        for pod in pods(component):
            name = pod["metadata"]["name"]
            text = kubectl("exec", name, "--", "sh", "-c", f"cat /var/log/fulcrum/{name}.jsonl 2>/dev/null || true")
            lines += [json.loads(line) for line in text.splitlines() if line.startswith("{")]
    begun, ended = ({line["call"] for line in lines if line["phase"] == phase and line["verb"] == "token.create"} for phase in ("begin", "end"))
    check(begun and begun == ended, f"the audit logs have {len(begun)} begin and {len(ended)} end lines of token.create")
    check(any(line["name"] == "root" for line in lines), "the audit logs contain no action of the root token")
    return f"{len(lines)} lines in the audit logs; {len(begun)} tokens created, each with a begin and an end line"


def label(name):
    """Returns the name that service discovery gives to a label of a Service."""
    return "__meta_kubernetes_service_label_" + "".join(sign if sign.isalnum() else "_" for sign in name)


def discovered():
    """Returns every port of every endpoint in the namespace, as targets for Prometheus."""
    services = {one["metadata"]["name"]: one["metadata"].get("labels", {}) for one in get("services")["items"]}
    found = []
    for one in get("endpoints")["items"]:
        name = one["metadata"]["name"]
        labels = {label(key): value for key, value in services.get(name, {}).items()}
        labels |= {"__meta_kubernetes_namespace": NAMESPACE, "__meta_kubernetes_service_name": name}
        for subset in one.get("subsets") or []:
            for port in subset.get("ports") or []:
                targets = [f"{address['ip']}:{port['port']}" for address in subset.get("addresses") or []]
                found.append({"targets": targets, "labels": labels | {"__meta_kubernetes_endpoint_port_name": port.get("name", "")}})
    return found


def scraping(test):
    """Returns a Prometheus configuration for the chart's ServiceMonitor."""
    values = json.loads(json.dumps(test.values))
    merge(values, {"monitoring": {"serviceMonitor": {"enabled": True, "interval": "2s"}}})
    with helm.Chart.load(str(test.chart)) as chart:
        texts = chart.render(values, name=RELEASE, namespace=NAMESPACE)
    objects = [one for path, text in texts.items() if path.endswith("monitoring.yaml") for one in yaml.safe_load_all(text) if one]
    monitor = next(one for one in objects if one["kind"] == "ServiceMonitor")["spec"]
    [endpoint] = monitor["endpoints"]

    relabel = [{"source_labels": [label(name)], "regex": value, "action": "keep"} for name, value in monitor["selector"]["matchLabels"].items()]
    relabel += [{"source_labels": ["__meta_kubernetes_endpoint_port_name"], "regex": endpoint["port"], "action": "keep"}]
    relabel += [{"source_labels": [label(monitor["jobLabel"])], "target_label": "job"}]
    snake = {"sourceLabels": "source_labels", "targetLabel": "target_label"}
    relabel += [{snake.get(key, key): value for key, value in one.items()} for one in endpoint["relabelings"]]
    job = {
        "job_name": "fulcrum",
        "scrape_interval": endpoint["interval"],
        "scrape_timeout": endpoint["interval"],
        "file_sd_configs": [{"files": ["endpoints.json"]}],
        "relabel_configs": relabel,
    }
    if endpoint.get("scheme") == "https":
        # The operator reads the authority from the secret.
        check(endpoint["tlsConfig"]["ca"]["secret"]["name"] == "fulcrum-tls", f"the ServiceMonitor uses another authority: {endpoint}")
        job |= {"scheme": "https", "tls_config": {"server_name": endpoint["tlsConfig"]["serverName"], "ca_file": str(folder() / "certs/ca.pem")}}
    rules = sorted(str(path) for path in (test.root / "deploy/prometheus/rules").glob("*.yml"))
    return {"global": {"evaluation_interval": "2s"}, "rule_files": rules, "scrape_configs": [job]}


@contextlib.contextmanager
def prometheus(test):
    """Runs Prometheus. Yields a function that queries it."""
    at = folder() / "prometheus"
    shutil.rmtree(at, ignore_errors=True)
    at.mkdir()
    (at / "prometheus.yml").write_text(yaml.safe_dump(scraping(test)))
    (at / "endpoints.json").write_text(json.dumps(discovered()))

    def ask(path, **query):
        with urllib.request.urlopen(f"http://{PROMETHEUS}{path}?{urllib.parse.urlencode(query)}", timeout=10) as answer:
            return json.load(answer)["data"]

    with (at / "log").open("w") as log:
        words = [test.prometheus, "--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address={PROMETHEUS}"]
        process = subprocess.Popen(words, cwd=at, stdout=log, stderr=log)
    try:
        until(f"Prometheus responds (see {at}/log)", 60, lambda: answers(ask) or process.poll() is not None)
        check(process.poll() is None, f"Prometheus has exited: {(at / 'log').read_text()[-2000:]}")
        yield ask
    finally:
        process.terminate()
        process.wait(timeout=30)


def answers(ask):
    try:
        return bool(ask("/api/v1/status/config"))
    except OSError:
        return False


@step
def scrape(test):
    """Checks the targets and rules, and that the rejections of the step `strangers` were counted."""
    encrypted(test)
    number = sum(NORMAL.values())
    with prometheus(test) as ask:

        def targets():
            return ask("/api/v1/targets", state="active")["activeTargets"]

        def told():
            return [(one["labels"]["service"], one["scrapeUrl"], one["health"], one["lastError"]) for one in targets()]

        try:
            until(f"{number} targets are up", 60, lambda: [one["health"] for one in targets()] == ["up"] * number)
        finally:
            (folder() / "targets.json").write_text(json.dumps(told(), indent=1))
        by_https = [one for one in targets() if one["scrapeUrl"].startswith("https:")]
        check(len(by_https) == number - NORMAL["etcd"], f"{len(by_https)} targets are scraped over HTTPS, expected all except etcd")

        def counted(metric):
            said = ask("/api/v1/query", query=f"sum by (reason) ({metric}) > 0")["result"]
            return {one["metric"]["reason"]: float(one["value"][1]) for one in said}

        tls, auth = counted("fulcrum_tls_refused_total"), counted("fulcrum_auth_refused_total")
        lacks = {"plain_text", "no_certificate", "wrong_authority"} - set(tls) | {"missing", "denied"} - set(auth)
        check(not lacks, f"rejections that were not counted: {lacks}; counted: {tls} and {auth}")

        def health():
            groups = ask("/api/v1/rules")["groups"]
            return [rule["health"] for group in groups for rule in group["rules"]]

        until("all rules are evaluated", 60, lambda: set(health()) == {"ok"})
        rules = len(health())
    return f"{number} targets up, {len(by_https)} of them over HTTPS; {rules} rules evaluated; counted rejections: {', '.join(sorted(tls | auth))}"


@step
def encrypted_upgrade(test):
    encrypted(test)
    nodes = test.rolled("shardNode", "shard-node")
    routers = test.rolled("router", "router")
    return f"shard-nodes: {nodes}; routers: {routers}"


def metrics(address):
    """Reads the metrics of a pod over TLS, like Prometheus."""
    context = ssl.create_default_context(cafile=str(folder() / "certs/ca.pem"))
    with socket.create_connection((address, 9400), timeout=5) as plain, context.wrap_socket(plain, server_hostname=ROLE) as wrapped:
        wrapped.sendall(b"GET /metrics HTTP/1.0\r\n\r\n")
        return b"".join(iter(lambda: wrapped.recv(65536), b"")).decode()


def ends_at(pod):
    lines = metrics(pod["status"]["podIP"]).splitlines()
    return next(float(line.split()[-1]) for line in lines if line.startswith("fulcrum_tls_certificate_expires_seconds"))


def restarts(ours):
    return sum(status["restartCount"] for pod in ours for status in pod["status"]["containerStatuses"])


def renew(at):
    """Creates a new certificate of the same authority, with a shorter validity."""
    names_of = ",".join(f"IP:{name}" if name in ADDRESSES else f"DNS:{name}" for name in [ROLE, *names()])
    (at / "extensions").write_text(f"subjectAltName={names_of}\nkeyUsage=digitalSignature\nextendedKeyUsage=serverAuth,clientAuth\n")
    key, request, made = at / "renewed.key", at / "renewed.csr", at / "renewed.pem"
    run(["openssl", "req", "-new", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-keyout", key, "-subj", "/CN=renewed", "-out", request])
    authority = ["-CA", at / "ca.pem", "-CAkey", at / "ca.key", "-set_serial", str(int(time.time()))]
    run(["openssl", "x509", "-req", "-in", request, *authority, "-days", "90", "-extfile", at / "extensions", "-out", made])
    return {"tls.crt": made, "tls.key": key, "ca.crt": at / "ca.pem"}


@step
def new_certificate(test):
    """Checks that all processes load a new certificate from the secret without a restart."""
    encrypted(test)
    test.settled()
    ours = [pod for component in OURS for pod in pods(component)]
    before = {pod["metadata"]["uid"] for pod in ours}
    old = {ends_at(pod) for pod in ours}
    with Load(test) as load:
        secret("fulcrum-tls", **renew(folder() / "certs"))
        took = until("every process has the new certificate", 240, lambda: old.isdisjoint(ends_at(pod) for pod in ours))
    after = [pod for component in OURS for pod in pods(component)]
    check({pod["metadata"]["uid"] for pod in after} == before, "pods were replaced")
    check(restarts(after) == restarts(ours), "containers were restarted")
    return f"all {len(ours)} processes used it after {took:.0f} s without a restart; {load.unharmed()}"
