"""What all dashboards share: variables, links, the marks of failovers, and a first screen above collapsed rows."""

import itertools

from grafana_foundation_sdk.builders import dashboard as sdk
from grafana_foundation_sdk.models import dashboard as model

from .panels import DATA_SOURCE
from .promql import node


def dashboard(name, description, variables, first_screen, rows=None):
    """Places the panels from left to right, in 24 columns. `rows` maps the title of each row to its panels."""
    links = sdk.DashboardLink("Fulcrum").type(model.DashboardLinkType.DASHBOARDS).tags(["fulcrum"])
    builder = (
        sdk.Dashboard(f"Fulcrum / {name}")
        .uid(f"fulcrum-{name.lower()}")
        .description(description)
        .tags(["fulcrum"])
        .time("now-1h", "now")
        .refresh("30s")
        .tooltip(model.DashboardCursorSync.CROSSHAIR)
        .link(links.as_dropdown(True).include_vars(True).keep_time(True))
        .annotation(_failovers())
        .variables([_data_source(), _cluster(), *variables])
    )
    ids = itertools.count(1)
    for panel in first_screen:
        builder.with_panel(panel.id(next(ids)))
    for title, panels in (rows or {}).items():
        row = sdk.Row(title).id(next(ids)).collapsed(True)
        for panel in panels:
            row.with_panel(panel.id(next(ids)))
        builder.with_row(row)
    built = builder.build()
    # The SDK moves both into a menu, where users do not see them.
    for control in [*built.links, *built.annotations.list_val]:
        control.placement = None
    return built


def selection(name, title, metric, label):
    """A variable for any values of a label. "All" also matches the series that lack the label."""
    everything = model.VariableOption(text=["All"], value=["$__all"])
    return _variable(name, title, metric, label).multi(True).include_all(True).all_value(".*").current(everything)


def keyspaces():
    return selection("keyspace", "Keyspace", node("replicas"), "keyspace")


def _data_source():
    """Without a current value, Grafana selects the first data source by name."""
    default = model.VariableOption(text="default", value="default")
    return sdk.DatasourceVariable("datasource").label("Prometheus").type("prometheus").current(default)


def _cluster():
    """Selects one cluster. In a sum of several, a healthy cluster would hide the failure of another.

    `service:expected` keeps a cluster in the list after its targets have vanished.
    """
    return _variable("cluster", "Cluster", '{__name__=~"up|service:expected", service="shard-node"}', "cluster")


def _variable(name, title, metric, label):
    query = f"label_values({metric}, {label})"
    return (
        sdk.QueryVariable(name)
        .label(title)
        .datasource(DATA_SOURCE)
        .query(query)
        .definition(query)
        .refresh(model.VariableRefresh.ON_TIME_RANGE_CHANGED)
        .sort(model.VariableSort.ALPHABETICAL_ASC)
    )


def _failovers():
    failovers = node("failovers_total")
    return (
        sdk.AnnotationQuery()
        .name("Failovers")
        .datasource(DATA_SOURCE)
        .expr(f"count by (keyspace) ({failovers} > {failovers} offset $__interval)")
        .step("15s")
        .icon_color("orange")
        .title_format("Failover in {{keyspace}}")
        .text_format("A group has a new primary. The console shows the phases of the failover.")
    )
