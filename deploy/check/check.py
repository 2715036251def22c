"""Checks the Helm chart and k8s/ without a cluster. `cargo xtask deploy` runs this with helm and kubectl on the path.

The exit code is 1 if a step found a problem. `--write` writes the generated files instead: the chart's table of values,
its dashboards, k8s/base and k8s/components.
The scenario `smoke` of tests/k8s sends the manifests to an API server.
"""

import sys

import chart
import components
import grafana
import kustomize
import platform_values
import pods
import readme
import releases
import several_nodes


def lint():
    for file in sorted(chart.VALUES.glob("*.yaml")):
        try:
            chart.helm("lint", chart.FOLDER, "--strict", "--values", file)
            chart.render([file])
        except chart.Failed as error:
            yield f"{file.name}: {error}"


def bad_values():
    """The first line of each file names a text that Helm's error must contain."""
    for file in sorted(chart.VALUES.glob("bad/*.yaml")):
        expected = file.read_text().splitlines()[0].removeprefix("# refused: ")
        try:
            chart.render([file])
            yield f"{file.name}: was not rejected"
        except chart.Failed as error:
            if expected not in str(error):
                yield f"{file.name}: was rejected, but the error does not contain {expected!r}: {error}"


def check():
    steps = {
        "README.md, values.yaml and values.schema.json agree": lambda: readme.findings(chart.FOLDER),
        "Helm lints and renders the chart with each file of helm/ci": lint,
        "Helm rejects each file of helm/ci/bad": bad_values,
        "each release has its own rules and dashboards": releases.findings,
        "the values of ci/platform.yaml reach every pod and object": platform_values.findings,
        "all objects follow shardNode.nodesPerPod": several_nodes.findings,
        "only the backup has its service account": pods.shared_backup_account,
        "every pod trusts tls.trustBundle": pods.without_trust_bundle,
        "each pod reaches only the Secrets that it needs": pods.access_to_secrets,
        "the pod setup can change the owners of each stage": pods.stages_without_right_to_delete,
        "a full etcd passes its probes": pods.probes_of_a_full_etcd,
        "each version of etcd gets its own settings": pods.settings_of_etcd_versions,
        "Compose runs the etcd of the chart": pods.other_etcd_in_compose,
        "k8s/ and the chart contain the same objects": kustomize.findings,
        "each component of k8s/ has the effect of its values": components.findings,
        "the dashboards match their source": grafana.outdated_files,
        "the dashboards show their links, and use the default data source": grafana.hidden_or_arbitrary_controls,
        "every alert has a panel": grafana.alerts_without_panel,
    }
    failed = False
    for what, step in steps.items():
        findings = list(step())
        print(f"{'FAILED' if findings else 'ok':6}  {what}", *findings, sep="\n          ", flush=True)
        failed |= bool(findings)
    return int(failed)


def write():
    (chart.FOLDER / "README.md").write_text(readme.written(chart.FOLDER))
    grafana.write()
    kustomize.write_base()
    components.write()
    print("written: deploy/helm/fulcrum/README.md, deploy/helm/fulcrum/dashboards, k8s/base, k8s/components")


if __name__ == "__main__":
    sys.exit(write() if sys.argv[1:] == ["--write"] else check())
