"""Checks that releases neither hide nor repeat each other's alerts, and keep their own dashboards."""

import json
import re

import chart

RUNBOOKS = "https://example.com/runbooks/"
VALUES = [
    "--set=monitoring.serviceMonitor.enabled=true",
    "--set=monitoring.prometheusRule.enabled=true",
    "--set=monitoring.dashboards.enabled=true",
    f"--set=monitoring.prometheusRule.runbookBaseUrl={RUNBOOKS}",
]
# `cargo xtask deploy check` lets promtool parse this file. Prometheus rejects all rules if one is malformed.
RENDERED_RULES = chart.DEPLOY.parent / "target/deploy/chart-rules.json"
RELEASES = [("staging", "db"), ("production", "db"), ("production", "cache")]
# Label matchers, strings, lists of labels, operators and the names of functions. Any other word of PromQL is a metric.
SYNTAX = r'\{.*?\}|".*?"|(\w+\s+by|\w+\s+without|\bon|ignoring|group_left|group_right)\s*\(.*?\)|\b(and|or|unless|offset|group_left)\b|\w+\('


def unscoped_metrics(expression, cluster):
    """Returns the metrics that an expression also selects in other clusters."""
    rest = re.sub(r'[\w:]+\{cluster="%s".*?\}' % re.escape(cluster), " ", expression)
    return re.findall(r"\b[A-Za-z][\w:]*", re.sub(SYNTAX, " ", rest))


def rule_findings(rule, cluster, namespace):
    name = rule.get("alert") or rule["record"]
    for metric in unscoped_metrics(rule["expr"], cluster):
        yield f"{name} of {cluster} reads {metric} of other releases"
    if "alert" in rule:
        if rule["labels"].get("namespace") != namespace:
            yield f"{name} of {cluster} lacks the label namespace"
        url = rule["annotations"]["runbook_url"]
        if not (chart.DEPLOY.parent / "docs/runbooks" / url.removeprefix(RUNBOOKS)).is_file():
            yield f"{name} links to {url}, which is no runbook below {RUNBOOKS}"


def dashboard_findings(objects, cluster, names):
    """`names` collects the file names, uids and titles of all releases."""
    maps = [item for item in objects if "grafana_dashboard" in item["metadata"]["labels"]]
    if not maps:
        yield f"{cluster} has no dashboards"
    for file, text in (entry for item in maps for entry in item["data"].items()):
        dashboard = json.loads(text)
        for name in (file, dashboard["uid"], dashboard["title"]):
            if name in names:
                yield f"two releases have the dashboard {name}"
            names.add(name)
        if len(dashboard["uid"]) > 40:
            yield f"Grafana rejects the long uid {dashboard['uid']}"
        if dashboard["templating"]["list"][1]["query"] != cluster:
            yield f"{file} of {cluster} can show another cluster"


def findings():
    clusters = set()
    names = set()
    for namespace, release in RELEASES:
        text = chart.helm("template", release, chart.FOLDER, *VALUES, namespace=namespace)
        specs = {item["kind"]: item.get("spec") for item in chart.documents(text)}
        steps = specs["ServiceMonitor"]["endpoints"][0]["relabelings"]
        cluster = next(step["replacement"] for step in steps if step["targetLabel"] == "cluster")
        if cluster in clusters:
            yield f"two releases have the label cluster={cluster}"
        clusters.add(cluster)
        RENDERED_RULES.write_text(json.dumps(specs["PrometheusRule"]))
        for group in specs["PrometheusRule"]["groups"]:
            for rule in group["rules"]:
                yield from rule_findings(rule, cluster, namespace)
        yield from dashboard_findings(chart.documents(text), cluster, names)
