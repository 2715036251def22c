"""Builds PromQL. Each function returns a complete operand, so a caller needs no parentheses around it."""

#: The window of a graph's point, and that of a figure about the whole time range.
INTERVAL = "$__rate_interval"
RANGE = "$__range"

KEYSPACE = 'keyspace=~"$keyspace"'
GROUP = "cluster, keyspace, group"


def series(name, *matchers):
    """Selects a metric in the selected cluster."""
    return name + "{" + ",".join(['cluster=~"$cluster"', *matchers]) + "}"


def node(name, *matchers):
    return series(f"fulcrum_shard_node_{name}", *matchers)


def router(name, *matchers):
    return series(f"fulcrum_router_{name}", *matchers)


def placement(name):
    """A gauge of placement. The other nodes report 0, which would look healthy while placement is active nowhere."""
    active = series("fulcrum_placement_active")
    return f"max by (cluster) ({series(f'fulcrum_placement_{name}')} and on (cluster, instance) {active} == 1)"


def rate(counter, by="", window=INTERVAL):
    return f"sum by ({by}) (rate({counter}[{window}]))"


def ratio(part, whole):
    """Has no value where `whole` is 0."""
    return f"({part} / ({whole} > 0))"


def quantile(rank, buckets):
    """Has no value, instead of NaN, where the buckets are empty."""
    return f"(histogram_quantile({rank}, {buckets}) >= 0)"


def union(*queries):
    """The first query wins where several have the same labels."""
    return f"({' or '.join(queries)})"


def or_zero(query, reporters):
    """Replaces an empty result with 0, but only while `reporters` has a value. Missing data must not look healthy."""
    return f"({query} or on () 0 * {reporters})"


def or_none(query, label, reporters):
    """Like `or_zero`, for a legend that shows `label`. The line at 0 is named "none"."""
    return or_zero(query, labelled(reporters, **{label: "none"}))


def labelled(query, **labels):
    for name, value in labels.items():
        query = f'label_replace({query}, "{name}", "{value}", "", "")'
    return query


def joined(query, label, *sources):
    """Sets `label` to the values of other labels."""
    names = ", ".join(f'"{source}"' for source in sources)
    return f'label_join({query}, "{label}", " ", {names})'


def with_node_name(query, *matchers):
    """Adds the label `shard_node`, which names a node as `fulcrum status` does."""
    names = f"group by (cluster, instance, shard_node) ({node('info', *matchers)})"
    return f"(({query}) * on (cluster, instance) group_left (shard_node) {names})"


#: These have a value while at least one such process responds.
NODES = f"count({node('map_version')})"
ROUTERS = f"count({router('map_version')})"
