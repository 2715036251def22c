"""Generates the table of values in the chart's README.md, and compares the keys of values.yaml and its schema."""

import json
import re

import chart

BEGIN, END = "<!-- values: made by `cargo xtask deploy write` -->", "<!-- end of values -->"
COMPONENTS = ["shardNode", "router", "coordinator", "etcd", "backup"]
# Each component has these values. The table describes them only for the first.
POD_VALUES = ["nodeSelector", "tolerations", "affinity", "priorityClassName", "podLabels", "podAnnotations"]
POD_VALUES += ["podSecurityContext", "securityContext", "extraVolumes", "extraVolumeMounts"]


def documented(text):
    """Returns pairs of a key's path and its description, which follows `# --` in the line above the key."""
    path, meaning, pairs = [], None, []
    for line in text.splitlines():
        comment = re.match(r"\s*# -- (.*)", line)
        key = re.match(r"( *)([A-Za-z]\w*):", line)
        if comment:
            meaning = comment.group(1)
        elif key:
            depth = len(key.group(1)) // 2
            path = path[:depth] + [key.group(2)]
            if meaning:
                pairs.append((".".join(path), meaning))
            meaning = None
    return pairs


def table(folder):
    values = chart.load(folder / "values.yaml")
    rows = ["| value | default | meaning |", "| --- | --- | --- |"]
    for path, meaning in documented((folder / "values.yaml").read_text()):
        default = json.dumps(_at(values, path), separators=(", ", ": "))
        rows.append(f"| `{path}` | `{default}` | {meaning.replace('|', chr(92) + '|')} |")
    return "\n".join(rows)


def written(folder):
    """Returns the README with the current table."""
    text = (folder / "README.md").read_text()
    before, _, rest = text.partition(BEGIN)
    after = rest.partition(END)[2]
    return f"{before}{BEGIN}\n\n{table(folder)}\n\n{END}{after}"


def findings(folder):
    found = []
    if (folder / "README.md").read_text() != written(folder):
        found.append("README.md: the table of values is outdated; run `cargo xtask deploy write`")
    values, schema = chart.load(folder / "values.yaml"), json.loads((folder / "values.schema.json").read_text())
    paths = {path for path, _ in documented((folder / "values.yaml").read_text())}
    paths |= {f"{component}.{key}" for component in COMPONENTS for key in POD_VALUES}
    for component in COMPONENTS:
        found += [f"values.yaml: lacks {component}.{key}" for key in POD_VALUES if key not in values[component]]
    for path in _leaves(values, paths):
        if not any(path == known or path.startswith(known + ".") for known in paths):
            found.append(f"values.yaml: {path} has no description")
    return found + list(_differences(values, schema, ""))


def _at(values, path):
    for key in path.split("."):
        values = values[key]
    return values


def _leaves(values, stops, prefix=""):
    for key, value in values.items():
        path = prefix + key
        if isinstance(value, dict) and value and path not in stops:
            yield from _leaves(value, stops, path + ".")
        else:
            yield path


def _differences(values, schema, prefix):
    properties = schema.get("properties")
    if properties is None:
        return
    for key in sorted(set(values) - set(properties)):
        yield f"values.schema.json: lacks {prefix}{key}"
    for key in sorted(set(properties) - set(values)):
        yield f"values.yaml: lacks {prefix}{key}, which values.schema.json allows"
    # A parent chart passes all its global values.
    if schema.get("additionalProperties") is not False and prefix != "global.":
        yield f"values.schema.json: accepts misspelt keys below {prefix or 'the top'}"
    for key, value in values.items():
        if isinstance(value, dict) and key in properties:
            yield from _differences(value, properties[key], f"{prefix}{key}.")
