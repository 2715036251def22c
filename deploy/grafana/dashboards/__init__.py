"""The source of the Grafana dashboards. `cargo xtask deploy write` generates their JSON files in the Helm chart.

Each dashboard has a module. `panels` and `layout` call Grafana's Foundation SDK. `promql`, `calls` and `health` build
the queries.
"""

import json

from grafana_foundation_sdk.cog.encoder import JSONEncoder

from . import cluster, nodes, trade_offs, transactions


def files():
    """The text of each JSON file, by its name."""
    dashboards = [module.DASHBOARD for module in (trade_offs, cluster, nodes, transactions)]
    return {f"{one.uid}.json": json.dumps(one, cls=JSONEncoder, indent=2, sort_keys=True) + "\n" for one in dashboards}
