"""The dashboard Nodes: which process is at its limit, and which resource it lacks."""

from .health import FREE_DISK
from .layout import dashboard, selection
from .panels import graph
from .promql import NODES, node, or_none, quantile, rate, series, with_node_name

PROCESS = "cluster, instance"


def per_node(query, legend=""):
    return {f"{{{{shard_node}}}} {legend}".strip(): with_node_name(query, 'shard_node=~"$shard_node"')}


def per_process(figure):
    """Lines for nodes, routers and coordinators. `figure` builds a query from a matcher of the service."""
    others = figure('service=~"router|coordinator"')
    return per_node(figure('service="shard-node"')) | {"{{service}} {{instance}}": others}


def p99(histogram, *matchers):
    return quantile(0.99, rate(node(f"{histogram}_bucket", *matchers), f"{PROCESS}, le"))


def rejected(counter, by):
    return or_none(f"{rate(counter, by)} > 0", by, NODES)


FIRST_SCREEN = [
    graph(
        "Load of the event loop",
        "Share of the time in which a node's event loop works. Near 100 %, the node is at its limit. If it uses "
        "little CPU meanwhile, it waits for a core or for its disk.",
        per_node(rate(node("event_loop_busy_seconds_total"), PROCESS)),
        "percentunit",
    ).axis_soft_max(1),
    graph(
        "CPU, in cores",
        "User and system time of all threads. Processes report it only on Linux, in whole seconds.",
        per_process(lambda service: rate(series("process_cpu_seconds_total", service), f"{PROCESS}, service")),
        "short",
    ).axis_soft_max(1),
    graph(
        "Memory",
        "Resident memory. Processes report it only on Linux.",
        per_process(lambda service: series("process_resident_memory_bytes", service)),
        "bytes",
    ),
    graph(
        "Latency, p99",
        "Time of a request within the node, including replication. Polls of watches do not count.",
        per_node(p99("request_seconds", 'operation!="changes"')),
        "s",
    ).no_value("No requests measured"),
    graph(
        "Fsync, p99",
        "A sync write waits for the slowest in-sync replica.",
        per_node(p99("fsync_seconds")),
        "s",
        limit=0.1,
        alerts=["FsyncSlow"],
    ).no_value("No fsyncs measured"),
    graph(
        "Free disk space",
        "Free share of the disk with the data directory.",
        per_node(FREE_DISK),
        "percentunit",
        limit=0.15,
        alerts=["DiskAlmostFull"],
    ).max(1),
]

DETAILS = [
    graph(
        "Data",
        "Uncompressed keys and values in all replicas of a node. Nodes with larger disks can hold more.",
        per_node(f"sum by ({PROCESS}) ({node('data_bytes')})"),
        "bytes",
    ),
    graph(
        "Storage stalls",
        "writes: batches that the journal delayed, because a checkpoint fell behind. reads: blocks for which the event "
        "loop waited, because they were not in memory.",
        per_node(rate(node("storage_stalls_total"), PROCESS), "writes")
        | per_node(rate(node("blocking_reads_total"), PROCESS), "reads"),
        "ops",
    ).axis_soft_max(1),
    graph(
        "Merge debt",
        "Bytes that running and due merges must still read. If the debt keeps growing, writes will stall.",
        per_node(node("storage_merge_debt_bytes")),
        "bytes",
    ),
    graph(
        "Queue length",
        "Requests in flight, and messages that wait to be sent to peers.",
        per_node(node("queue_depth"), "{{queue}}"),
        "short",
    ),
    graph(
        "Links between nodes",
        "Number of peers to which each node has a connection. A proxy between nodes can hide a partition here.",
        per_node(f"sum by ({PROCESS}) ({node('link_up')})"),
        "short",
    )
    .decimals(0)
    .no_value("No links measured"),
    graph(
        "Rejected calls and connections",
        "Covers all processes. Their logs name the callers.",
        {
            "token: {{reason}}": rejected(series("fulcrum_auth_refused_total"), "reason"),
            "TLS: {{reason}}": rejected(series("fulcrum_tls_refused_total", 'reason!="hung_up"'), "reason"),
            "connection limit: {{service}}": rejected(series("fulcrum_connections_refused_total"), "service"),
            "full queue: {{queue}}": rejected(node("shed_total"), "queue"),
        },
        "ops",
        alerts=["CallsRejected", "ConnectionsFull", "ConnectionsRefused"],
    ).axis_soft_max(1),
]

DASHBOARD = dashboard(
    "Nodes",
    "Load, memory, latency and disk of each process.",
    [selection("shard_node", "Node", node("info"), "shard_node")],
    FIRST_SCREEN,
    {"Storage, queues, links and rejections": DETAILS},
)
