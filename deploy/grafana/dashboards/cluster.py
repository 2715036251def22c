"""The dashboard Cluster: whether to act, and what is down."""

from grafana_foundation_sdk.builders.common import StackingConfig
from grafana_foundation_sdk.models.common import BigValueColorMode, GraphDrawStyle, StackingMode, VisibilityMode

from . import health
from .layout import dashboard, keyspaces
from .panels import Style, graph, stat, table
from .promql import (
    GROUP,
    KEYSPACE,
    NODES,
    ROUTERS,
    labelled,
    node,
    or_none,
    or_zero,
    placement,
    rate,
    ratio,
    router,
    series,
)

DAY = 86_400
#: Stands for a text, where a cluster does not use a feature.
UNUSED = -1
UNDER_REPLICATED = f"sum({placement('under_replicated_groups')})"

TEXT = Style("string")
ACT = Style("string", texts={"now": ("now", "red"), "soon": ("soon", "orange")})
BAD_COUNT = Style(colours={0: "green", 1: "red"})
VERDICTS = {
    health.NOW: ("Act now", "red"),
    health.SOON: ("Act soon", "orange"),
    health.NEVER: ("No action needed", "green"),
}

#: Is 0 while nodes and routers respond. Otherwise, the absence of problems means nothing.
OBSERVED = f"0 * {NODES} * {ROUTERS}"

#: The range covers restarts of the routers, and the filter a clock that was ahead, as in the alert.
RESTORABLE = f"max by (cluster) (max_over_time(({router('restorable_timestamp_seconds')} < time() + 60)[1d:1m]) > 0)"
SLOT_LOAD = f"sum by (keyspace, slot) ({node('hot_slot_requests_per_second', KEYSPACE)})"
SIBLINGS = rate(node("sibling_entries_count", KEYSPACE))
#: Prometheus 3 stores the bound 8 as "8.0".
FEW_SIBLINGS = rate(node("sibling_entries_bucket", KEYSPACE, 'le=~"8|8.0"'))
DROPPED_WRITES = rate(series("fulcrum_concurrent_writes_dropped_total", KEYSPACE))


def highest(metric, by):
    return f"max by ({by}) ({node(metric, KEYSPACE)})"


def in_sync_replicas():
    without_primary = f"0 * {highest('epoch', GROUP)} and {health.WITHOUT_PRIMARY}"
    return f"min by (keyspace) ({highest('in_sync_replicas', GROUP)} or {without_primary})"


def failover_phase(phase):
    matchers = (KEYSPACE, f'phase="{phase}"')
    failovers = rate(node("failover_phase_seconds_count", *matchers))
    return f"{ratio(rate(node('failover_phase_seconds_sum', *matchers)), failovers)} or 0 * {failovers}"


def watch_lag():
    lag = f"max by (cluster, keyspace) ({router('watch_lag_seconds', KEYSPACE)})"
    return ratio(lag, f"min by (cluster, keyspace) ({node('history_safe_lag_seconds', KEYSPACE)})")


def splits(bucket):
    selector = node("split_seconds_bucket", f'le="{bucket}"')
    return f"sum(increase({selector}[15m]))"


FIRST_SCREEN = [
    stat(
        "Verdict",
        "The most urgent row of the two tables below. It covers all keyspaces.",
        f"{health.highest_urgency()} or {health.NEVER} + {OBSERVED}",
        Style(texts=VERDICTS),
    )
    .color_mode(BigValueColorMode.BACKGROUND)
    .span(7),
    stat(
        "Processes up",
        "Shard-nodes, routers and coordinators that Prometheus can scrape.",
        f"sum({health.up('shard-node|router|coordinator')})",
        Style(colours={0: "red", 1: "text"}),
    ).span(3),
    stat(
        "Groups without primary",
        "Groups in which no replica has served as primary for 30 s. Their writes fail.",
        or_zero(f"count({health.WITHOUT_PRIMARY})", NODES),
        BAD_COUNT,
        alerts=["GroupWithoutPrimary"],
    ).span(5),
    stat(
        "Groups without quorum",
        "Groups that reject writes. They have fewer in-sync replicas than min_in_sync, no majority or no write quorum.",
        or_zero(f"count({health.WITHOUT_QUORUM})", NODES),
        BAD_COUNT,
        alerts=["InSyncBelowMinimum", "MajorityLost", "WriteQuorumLost"],
    ),
    stat(
        "Under-replicated groups",
        "Groups that lack a live in-sync replica, or have one on probation. Unknown while placement is not active.",
        f"{UNDER_REPLICATED} > 0 or sum({node('replicas_on_probation')}) > 0 or {UNDER_REPLICATED}",
        Style(colours={0: "green", 1: "orange"}),
        alerts=["UnderReplicated"],
    ).span(5),
    table(
        "Problems",
        "The problems at the end of the time range, with causes first. A problem appears before its alert fires.",
        f"{health.problems()} or on () {labelled(OBSERVED, problem='none')}",
        {"problem": TEXT, "where": TEXT, "act": ACT},
        alerts=[problem.alert for problem in health.PROBLEMS if problem.alert],
    )
    .span(14)
    .height(8),
    table(
        "Firing alerts",
        "Each alert has a runbook. This table needs Fulcrum's rules in Prometheus.",
        f"{health.firing_alerts()} or on () {labelled(OBSERVED, alert='none')}",
        {"alert": TEXT, "act": ACT},
    )
    .span(10)
    .height(8),
    graph(
        "In-sync replicas",
        "The fewest live in-sync replicas in a group of each keyspace. A group without a primary counts as 0. "
        "In raft and paxos, a voter counts while it answers the primary, even if it lags.",
        {"{{keyspace}}": in_sync_replicas()},
        "short",
    )
    .decimals(0)
    .height(8),
    graph(
        "Replication lag",
        "Longest time that a replica on each node has been behind the commit index.",
        {"{{peer}}": highest("replication_lag_seconds", "peer")},
        "s",
        limit=5,
        alerts=["ReplicationLag"],
    )
    .axis_soft_max(1)
    .height(8),
    graph(
        "Phases of failovers",
        "Mean duration of the failovers of about the last minute, until the new primary serves. It is 0 without a "
        "failover. New groups and planned transfers do not count.",
        # The phase first_acknowledgement waits for a client's write, so it can take hours in an idle group.
        {phase: failover_phase(phase) for phase in ("detect", "fence", "catch_up")},
        "s",
    )
    .draw_style(GraphDrawStyle.BARS)
    .stacking(StackingConfig().mode(StackingMode.NORMAL))
    .show_points(VisibilityMode.NEVER)
    .fill_opacity(80)
    .line_width(0)
    .axis_soft_max(1)
    .height(8),
]

DETAILS = [
    stat(
        "Age of the last verified backup",
        "Time since the start of the last verified backup of all keyspaces. The default limit is 26 hours.",
        f"time() - max({router('last_verified_backup_timestamp_seconds')} > 0) or {UNUSED} + 0 * {ROUTERS}",
        Style("s", colours={0: "green", 26 * 3600: "orange"}, texts={UNUSED: ("no backup", "orange")}),
        alerts=["BackupMissing", "BackupTooOld"],
    ).span(12),
    stat(
        "Next certificate expires in",
        "The shortest remaining validity of all processes. Orange below 14 days, red below 2 days."
        ' "plain text" means that tls.transition still lets a process accept it.',
        f"(sum({series('fulcrum_tls_accepts_plain_text')}) > 0) * 0 + {UNUSED} - 1"
        f" or clamp_min(min({series('fulcrum_tls_certificate_expires_seconds')}) - time(), 0) or {UNUSED} + {OBSERVED}",
        Style(
            "s",
            colours={0: "red", 2 * DAY: "orange", 14 * DAY: "green"},
            texts={UNUSED: ("no TLS", "text"), UNUSED - 1: ("plain text", "orange")},
        ),
        alerts=["CertificateExpires", "PlainTextAccepted"],
    ).span(12),
    graph(
        "Age of the newest restorable moment",
        'A loss of the cluster would lose the writes of this time. "none" means that no continuous backup reports.',
        {"{{cluster}}": or_none(f"time() - {RESTORABLE}", "cluster", ROUTERS)},
        "s",
        limit=300,
        alerts=["RestorableMomentTooOld"],
    ).span(12),
    graph(
        "Quota used",
        "Usage as a share of max_bytes, for each keyspace with a quota. Above 100 %, writes that add data fail.",
        {"{{keyspace}}": or_none(highest("quota_used_ratio", "keyspace"), "keyspace", NODES)},
        "percentunit",
        limit=0.8,
        alerts=["QuotaAlmostFull"],
    )
    .axis_soft_max(1)
    .span(12),
    graph(
        "Data size",
        "Size of keys and values, without replicas and compression.",
        {"{{keyspace}}": f"sum by (keyspace) ({highest('data_bytes', GROUP)})"},
        "bytes",
    ).span(12),
    graph(
        "Hottest slot",
        "Keys read or written per second in the busiest slot of each keyspace. `fulcrum status` names a hot slot.",
        {"{{keyspace}}": or_none(f"max by (keyspace) ({SLOT_LOAD})", "keyspace", NODES)},
        "reqps",
        limit=1000,
        alerts=["HotSlot"],
    )
    .axis_soft_max(1)
    .span(12),
    graph(
        "Placement",
        'Work that placement has yet to finish. "unbalanced" is 1 while relocating replicas would even out the nodes. '
        "Slow splits paused their slots for over 500 ms, in the last 15 minutes.",
        {
            "rebuilds": placement("rebuilds_running"),
            "draining nodes": placement("draining_nodes"),
            "unbalanced": placement("unbalanced"),
            "groups mostly in one zone": placement("concentrated_groups"),
            "groups twice on a machine": placement("groups_sharing_machine"),
            "replicas outside their zones": placement("replicas_outside_zones"),
            "zones of a keyspace are short": or_zero(placement("zone_shortage"), NODES),
            "splits wanted": placement("splits_wanted"),
            "slow splits": or_zero(f"{splits('+Inf')} - {splits('0.5')}", NODES),
        },
        "short",
        alerts=[
            "NodesUnbalanced",
            "ReplicasShareMachine",
            "ReplicasShareZone",
            "SplitPausesLong",
            "SplitStuck",
            "ZoneShortage",
        ],
    )
    .axis_soft_max(1)
    .decimals(0)
    .span(12),
    graph(
        "Watch lag, as a share of the safe lag",
        "At 100 %, the slowest watch of a keyspace has used half of the change history. It is 0 without watches.",
        {"{{keyspace}}": or_none(watch_lag(), "keyspace", ROUTERS)},
        "percentunit",
        limit=1,
        alerts=["WatchFallsBehind"],
    )
    .axis_soft_max(1)
    .span(12),
    graph(
        "Repair backlog",
        "Writes that a node is not known to have. The writes of the last few seconds are normal.",
        {"{{peer}}": or_none(highest("repair_backlog", "peer"), "peer", NODES)},
        "short",
        limit=10_000,
        alerts=["RepairBacklog"],
    ),
    graph(
        "Blocked garbage collection",
        "How long each node has blocked the removal of tombstones. A few seconds are normal.",
        {"{{peer}}": or_none(highest("garbage_collection_blocked_seconds", "peer"), "peer", NODES)},
        "s",
        limit=3600,
        alerts=["GarbageCollectionBlocked"],
    ),
    graph(
        "Conflicts",
        "Reads with siblings, and concurrent writes that last_writer_wins dropped. Each replica counts a drop.",
        {
            "reads with siblings": or_zero(SIBLINGS, NODES),
            "over 8 siblings": or_zero(f"{SIBLINGS} - {FEW_SIBLINGS}", NODES),
            "dropped writes": or_zero(DROPPED_WRITES, NODES),
            "read repairs": or_zero(rate(node("read_repairs_total", KEYSPACE)), NODES),
        },
        "ops",
        alerts=["ConcurrentWritesDropped", "SiblingsPileUp"],
    ).axis_soft_max(1),
]

DASHBOARD = dashboard(
    "Cluster",
    "Whether the cluster needs an operator, and what is down.",
    [keyspaces()],
    FIRST_SCREEN,
    {"Backups, certificates, quotas, placement, watches and leaderless groups": DETAILS},
)
