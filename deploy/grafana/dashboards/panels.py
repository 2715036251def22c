"""The three kinds of panels: stat, graph and table. A dashboard can call further methods of the returned builders."""

from dataclasses import dataclass, field
from string import ascii_uppercase

from grafana_foundation_sdk.builders import common, dashboard, prometheus, timeseries
from grafana_foundation_sdk.builders.stat import Panel as StatPanel
from grafana_foundation_sdk.builders.table import Panel as TablePanel
from grafana_foundation_sdk.models import common as options
from grafana_foundation_sdk.models import dashboard as model
from grafana_foundation_sdk.models.prometheus import PromQueryFormat

DATA_SOURCE = options.DataSourceRef(type_val="prometheus", uid="${datasource}")

#: The modes in the order of all tables, each with its colour.
MODES = {"sync": "blue", "raft": "green", "paxos": "yellow", "async": "orange", "leaderless": "purple"}


@dataclass(frozen=True)
class Style:
    """How a stat or a column shows its values."""

    unit: str = "locale"
    decimals: int | None = None
    #: The colour from each value upwards. Lower values have the colour of text.
    colours: dict[float, str] = field(default_factory=dict)
    #: The text and colour that replace a value.
    texts: dict[int | str, tuple[str, str]] = field(default_factory=dict)
    #: The least width of a column, in pixels. A long title raises it.
    min_width: int = 90

    def mappings(self, missing):
        absent = model.DashboardSpecialValueMapOptions(model.SpecialValueMatch.NULL_AND_NAN, missing)
        texts = {str(value): model.ValueMappingResult(*result) for value, result in self.texts.items()}
        return [model.SpecialValueMap(absent), model.ValueMap(texts)]


def stat(title, description, query, style, *, caption="", alerts=()):
    """One current value. It reads "unknown" without data."""
    return (
        _panel(StatPanel(), title, description, alerts)
        .with_target(_target(0, query, caption or title).instant())
        .unit(style.unit)
        .decimals(style.decimals)
        .color_scheme(_colour(model.FieldColorModeId.THRESHOLDS))
        .thresholds(_thresholds(style.colours))
        .mappings(style.mappings(missing=model.ValueMappingResult("unknown", "orange")))
        .reduce_options(common.ReduceDataOptions().calcs(["last"]))
        .graph_mode(options.BigValueGraphMode.NONE)
        .text_mode(options.BigValueTextMode.VALUE_AND_NAME if caption else options.BigValueTextMode.VALUE)
        .span(4)
        .height(3)
    )


def graph(title, description, lines, unit, *, limit=None, alerts=()):
    """Values over time. `lines` maps each legend to its query. A dashed line marks `limit`."""
    panel = (
        _panel(timeseries.Panel(), title, description, alerts)
        .targets([_target(index, query, legend).range() for index, (legend, query) in enumerate(lines.items())])
        .unit(unit)
        .color_scheme(_colour(model.FieldColorModeId.PALETTE_CLASSIC))
        .line_width(2)
        .point_size(3)
        .axis_soft_min(0)
        .legend(common.VizLegendOptions().show_legend(True))
        .tooltip(common.VizTooltipOptions().mode(options.TooltipDisplayMode.MULTI).sort(options.SortOrder.DESCENDING))
        .span(8)
        .height(9)
    )
    if limit is not None:
        panel.thresholds(_thresholds({limit: "red"}, lowest="transparent"))
        panel.thresholds_style(common.GraphThresholdsStyleConfig().mode(options.GraphThresholdsStyleMode.DASHED))
    if "{{mode}}" in lines:
        for mode, colour in MODES.items():
            fixed = _colour(model.FieldColorModeId.FIXED).fixed_color(colour)
            panel.override_by_name(mode, _properties(color=fixed.build()))
    return panel


def table(title, description, rows, labels, columns=(), *, alerts=()):
    """A row for each series of the query `rows`, in the order of its values.

    `labels` maps the labels of these series to their styles. Each of the `columns` is a title, a query and a style.
    """
    queries = [("rows", rows)] + [(name, query) for name, query, _ in columns]
    panel = (
        _panel(TablePanel(), title, description, alerts)
        .transformations(_table_transformations(list(labels), [name for name, _, _ in columns]))
        .color_scheme(_colour(model.FieldColorModeId.THRESHOLDS))
        .thresholds(_thresholds({}))
        .cell_options(options.TableColorTextCellOptions())
        .cell_height(options.TableCellHeight.SM)
        .span(24)
        .height(7)
    )
    for index, (name, query) in enumerate(queries):
        panel.with_target(_target(index, query, name).instant().format(PromQueryFormat.TABLE))
    for name, style in (labels | {name: style for name, _, style in columns}).items():
        properties = _properties(
            unit=style.unit,
            decimals=style.decimals,
            thresholds=_thresholds(style.colours).build(),
            mappings=style.mappings(missing=model.ValueMappingResult("\N{EN DASH}", "text")),
            **{"custom.minWidth": max(style.min_width, 7 * len(name) + 22)},
        )
        panel.override_by_name(name, properties)
    return panel


def _table_transformations(labels, titles):
    # Grafana names the values after their query only if a panel has several queries.
    order = "Value #A" if titles else "Value"
    values = {f"Value #{ascii_uppercase[index]}": title for index, title in enumerate(titles, start=1)}
    organize = {
        "excludeByName": {"Time": True, order: True},
        "indexByName": {name: index for index, name in enumerate([*labels, *values])},
        "renameByName": values,
    }
    # Each step sorts by one field, and keeps the order of equal rows.
    sorts = [("sortBy", {"sort": [{"field": name}]}) for name in [*reversed(labels), order]]
    steps = [("merge", {}), *sorts, ("organize", organize)]
    return [model.DataTransformerConfig(name, options=settings) for name, settings in steps]


def _panel(builder, title, description, alerts):
    """`alerts` names the alerts whose condition the panel shows, without the prefix. deploy/check verifies them."""
    if alerts:
        description += "\n\nAlerts: " + ", ".join(f"Fulcrum{name}" for name in alerts)
    return builder.title(title).description(description).datasource(DATA_SOURCE)


def _target(index, query, legend):
    return prometheus.Dataquery().ref_id(ascii_uppercase[index]).expr(query).legend_format(legend)


def _colour(mode):
    return dashboard.FieldColor().mode(mode)


def _thresholds(colours, lowest="text"):
    steps = [model.Threshold(value, colour) for value, colour in {None: lowest, **colours}.items()]
    return dashboard.ThresholdsConfig().mode(model.ThresholdsMode.ABSOLUTE).steps(steps)


def _properties(**values):
    return [model.DynamicConfigValue(name, value) for name, value in values.items() if value is not None]
