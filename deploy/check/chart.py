"""Renders the chart with Helm, and reads YAML."""

import pathlib
import subprocess

import yaml

RELEASE, NAMESPACE = "fulcrum", "fulcrum"
DEPLOY = pathlib.Path(__file__).resolve().parents[1]
FOLDER, VALUES = DEPLOY / "helm/fulcrum", DEPLOY / "helm/ci"


class Failed(Exception):
    """A program failed. The message is its output."""


class Strict(yaml.SafeLoader):
    """Rejects duplicate keys in a mapping. YAML parsers otherwise silently use the last one."""


def _mapping(loader, node):
    keys = [key.value for key, _ in node.value]
    twice = {key for key in keys if keys.count(key) > 1}
    if twice:
        raise yaml.YAMLError(f"duplicate key: {', '.join(sorted(twice))}, {node.start_mark}")
    return yaml.SafeLoader.construct_mapping(loader, node, deep=True)


Strict.add_constructor(yaml.resolver.BaseResolver.DEFAULT_MAPPING_TAG, _mapping)


def load(path):
    return yaml.load(pathlib.Path(path).read_text(), Strict) or {}


def documents(text):
    """Returns the objects of a text with several YAML documents, without empty ones."""
    return [document for document in yaml.load_all(text, Strict) if document]


def run(*words):
    done = subprocess.run(words, capture_output=True, text=True, timeout=120)
    if done.returncode != 0:
        raise Failed((done.stdout + done.stderr).strip())
    return done.stdout


def helm(*words, namespace=NAMESPACE):
    """Runs Helm for a fixed version of Kubernetes, so that the result does not depend on the version of Helm."""
    return run("helm", *words, "--namespace", namespace, "--kube-version", "1.34.0")


def render(files, *flags):
    """Returns the objects of the chart with these files of values."""
    return documents(helm("template", RELEASE, FOLDER, *flags, *(f"--values={file}" for file in files)))
