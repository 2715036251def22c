"""Generates the chart's dashboards from deploy/grafana/dashboards, and compares them with the alerts."""

import json
import re
import sys

import chart
import yaml

sys.path.append(str(chart.DEPLOY / "grafana"))
import dashboards

OUTPUT = chart.FOLDER / "dashboards"
RULES = chart.FOLDER / "files/rules"


def write():
    for file in OUTPUT.iterdir():
        file.unlink()
    for name, text in dashboards.files().items():
        (OUTPUT / name).write_text(text)


def outdated_files():
    committed = {file.name: file.read_text() for file in OUTPUT.iterdir()}
    generated = dashboards.files()
    for name in sorted(committed | generated):
        if committed.get(name) != generated.get(name):
            yield f"{name} differs from its source: run `cargo xtask deploy write`"


def alerts_without_panel():
    """A panel must name each alert in its description, and query a metric on which the alert depends."""
    groups = [group for file in RULES.glob("*.yml") for group in yaml.safe_load(file.read_text())["groups"]]
    rules = [rule for group in groups for rule in group["rules"]]
    alerts = {rule["alert"] for rule in rules if "alert" in rule}
    shown = set()
    for panel in _panels():
        queried = _metrics(target["expr"] for target in panel["targets"])
        for alert in re.findall(r"Fulcrum[A-Z]\w+", panel["description"]):
            shown.add(alert)
            if alert not in alerts:
                yield f"the panel {panel['title']!r} names {alert}, which does not exist"
            elif not queried & _inputs(alert, rules):
                yield f"the panel {panel['title']!r} queries no metric of {alert}"
    for alert in sorted(alerts - shown):
        yield f"{alert} has no panel: add it to the `alerts` of one in deploy/grafana/dashboards"


def hidden_or_arbitrary_controls():
    for name, text in dashboards.files().items():
        if "inControlsMenu" in text:
            yield f"{name} hides a link or an annotation in a menu"
        if json.loads(text)["templating"]["list"][0].get("current", {}).get("value") != "default":
            yield f"{name} ignores the default data source"


def _panels():
    for text in dashboards.files().values():
        for panel in json.loads(text)["panels"]:
            yield from panel.get("panels", [panel])


def _metrics(queries):
    """The names of Fulcrum's metrics and recording rules in the queries."""
    return set(re.findall(r"[\w:]*fulcrum_[\w:]+|\bup\b|\bprocess_\w+", " ".join(queries)))


def _inputs(alert, rules):
    """The metrics that an alert reads, also through recording rules."""
    names = set()
    new = {alert}
    while new:
        names |= new
        new = _metrics(rule["expr"] for rule in rules if rule.get("alert", rule.get("record")) in new) - names
    return names
