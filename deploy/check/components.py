"""Generates the components of k8s/ from the differences that values make in the chart, and checks their effect."""

import difflib
import json
import os
import pathlib
import tempfile
from collections.abc import Iterator
from typing import Any

import chart
import kustomize
import yaml

FOLDER = kustomize.FOLDER / "components"
STAGES = ["open", "accept", "connect", "closed"]
# Maps each component to the flags with which the chart renders the same objects.
FLAGS = {stage: [f"--set=security={stage}"] for stage in STAGES}
FLAGS["tls"] = [f"--values={chart.VALUES / 'tls-values.yaml'}"]
# A release with its own certificates closes its etcd with both components.
COMBINATIONS = [[name] for name in FLAGS] + [["tls", "connect"]]


def operations(old: Any, new: Any, path: str) -> Iterator[dict[str, Any]]:
    """Yields a JSON patch. Its tests fail the build if an overlay has moved an element of a list."""
    if isinstance(old, dict) and isinstance(new, dict):
        for key in sorted(old.keys() | new.keys()):
            field = f"{path}/{key.replace('/', '~1')}"
            if key not in new:
                yield {"op": "remove", "path": field}
            elif key not in old:
                yield {"op": "add", "path": field, "value": new[key]}
            else:
                yield from operations(old[key], new[key], field)
    elif isinstance(old, list) and isinstance(new, list):
        yield from _list_operations(old, new, path)
    elif old != new:
        yield {"op": "test", "path": path, "value": old}
        yield {"op": "replace", "path": path, "value": new}


def _list_operations(old: list[Any], new: list[Any], path: str) -> Iterator[dict[str, Any]]:
    matcher = difflib.SequenceMatcher(None, [json.dumps(item) for item in old], [json.dumps(item) for item in new])
    # Going backwards keeps the earlier indexes valid.
    for _, start, end, new_start, new_end in reversed(matcher.get_opcodes()):
        added = new[new_start:new_end]
        if len(added) == end - start:
            for index, item in enumerate(added, start):
                yield from operations(old[index], item, f"{path}/{index}")
            continue
        for index in reversed(range(start, end)):
            yield {"op": "test", "path": f"{path}/{index}", "value": old[index]}
            yield {"op": "remove", "path": f"{path}/{index}"}
        for index, item in enumerate(added, start):
            yield {"op": "add", "path": f"{path}/{'-' if end == len(old) else index}", "value": item}


def patches(flags: list[str]) -> Iterator[str]:
    """Yields the lines of the patches that turn k8s/base into the chart's objects with these flags."""
    wanted = {(thing["kind"], thing["metadata"]["name"]): thing for thing in kustomize.rendered([], *flags)}
    for thing in kustomize.rendered([]):
        kind, name = thing["kind"], thing["metadata"]["name"]
        if (kind, name) in wanted:
            lines = [f"- {json.dumps(operation)}" for operation in operations(thing, wanted[kind, name], "")]
        else:
            lines = ["$patch: delete", f"apiVersion: {thing['apiVersion']}", f"kind: {kind}"]
            lines.append(f"metadata: {{name: {name}}}")
        if lines:
            yield f"  - target: {{kind: {kind}, name: {name}}}"
            yield "    patch: |-"
            yield from (f"      {line}" for line in lines)


def write() -> None:
    for name, flags in FLAGS.items():
        lines = ["apiVersion: kustomize.config.k8s.io/v1alpha1", "kind: Component", "patches:", *patches(flags)]
        (FOLDER / name).mkdir(parents=True, exist_ok=True)
        (FOLDER / name / "kustomization.yaml").write_text(kustomize.HEADER + "\n".join(lines) + "\n")


def findings() -> Iterator[str]:
    for names in COMBINATIONS:
        with tempfile.TemporaryDirectory() as folder:
            # kustomize rejects absolute paths.
            overlay = {
                "resources": [os.path.relpath(kustomize.FOLDER / "base", folder)],
                "components": [os.path.relpath(FOLDER / name, folder) for name in names],
            }
            pathlib.Path(folder, "kustomization.yaml").write_text(yaml.safe_dump(overlay))
            found = kustomize.compare(folder, [], *(flag for name in names for flag in FLAGS[name]))
        yield from (f"k8s/components/{' and '.join(names)}: {finding}" for finding in found)
