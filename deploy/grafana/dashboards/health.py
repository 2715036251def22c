"""The problems that the dashboard Cluster names.

They come from the metrics, not from the alerts. An alert waits before it fires, one page holds back others of the same
cause, and a Prometheus may run without the rules.
"""

from dataclasses import dataclass

from .promql import (
    GROUP,
    INTERVAL,
    joined,
    labelled,
    node,
    placement,
    rate,
    ratio,
    router,
    series,
    union,
    with_node_name,
)

#: How soon an operator must act.
NOW = 1
SOON = 2
NEVER = 3
URGENCIES = {NOW: "now", SOON: "soon"}


def up(services):
    return series("up", f'service=~"{services}"')


def by_group(metric):
    return f"max by ({GROUP}) ({node(metric)})"


#: Backups vouch for their primary, which can be missing from the targets.
READY = union(f"{by_group('group_ready')} == 1", f"{by_group('hears_primary')} == 1")
#: Waits 30 s, because Prometheus scrapes the nodes at different times. A planned transfer would look like an outage.
WITHOUT_PRIMARY = (
    f"({by_group('epoch')} and on ({GROUP}) {node('epoch')} offset 30s"
    f" unless {READY} unless on ({GROUP}) max_over_time({node('group_ready')}[30s]) == 1)"
)
WITHOUT_QUORUM = union(
    f"{by_group('in_sync_replicas')} < {by_group('min_in_sync')}",
    f"{by_group('leaderless_accepts_writes')} == 0",
    f"{by_group('majority_lost')} == 1 unless {READY}",
)


def stopped_nodes():
    """A stopped node reports no name, so this takes its last name, or else its address."""
    stopped = f"({up('shard-node')} == 0)"
    named = f"last_over_time({node('info')}[1d]) and on (cluster, instance) {stopped}"
    return f"({named} or on (cluster, instance) {joined(stopped, 'shard_node', 'instance')})"


def running_peers(query):
    """Names the peers in `query`, except the nodes that are known to be down."""
    return f"({joined(query, 'shard_node', 'peer')} unless on (cluster, shard_node) {stopped_nodes()})"


def unreachable_nodes():
    """Nodes that most other nodes cannot reach. A pending or deleted pod appears only here."""
    # The links to a removed node stay at 0.
    has_replicas = union(node("replication_lag_seconds"), node("repair_backlog"))
    unreachable = f"avg by (cluster, peer) ({node('link_up')}) < 0.5 and on (cluster, peer) {has_replicas}"
    # A proxy keeps the links open in a partition, but a voter notices that it has lost the majority.
    in_minority = f"{node('majority_lost')} == 1 and on ({GROUP}) {READY}"
    return union(running_peers(unreachable), with_node_name(in_minority))


def missing_targets():
    """Nodes that have a connection to a scraped node, but are no target themselves."""
    connected = joined(f"{node('link_up')} == 1", "shard_node", "peer")
    return f"{connected} unless on (cluster, shard_node) {node('info')} unless on (cluster) {up('shard-node')} == 0"


def stopped_services():
    """Pending and deleted pods are no scrape targets, so a service is expected for a day after its last scrape."""
    targets = up("shard-node|router")
    return f"last_over_time({targets}[1d]) unless on (cluster, service) {targets} == 1"


def etcd_unavailable():
    """No node gets answers from etcd, or it has no leader. Prometheus need not scrape etcd."""
    disconnected = series("fulcrum_metadata_disconnected", 'service="shard-node"')
    unanswered = node("metadata_calls_total", 'outcome!="answered"')
    failing = f"({disconnected} == 1 or irate({unanswered}[{INTERVAL}]) > 0)"
    connected = f"({disconnected} unless on (cluster, instance) {failing})"
    return union(
        f"{disconnected} unless on (cluster) {connected}",
        f"max by (cluster) ({series('etcd_server_has_leader')} or 0 * {up('metadata')}) == 0",
    )


def failing_calls():
    """Over 1 % of the calls of a keyspace have failed, and the latest scrape has new failures."""
    by = "cluster, keyspace"
    failures = router("calls_failed_total")
    each = f"{by}, level"
    failed = f"sum by ({by}) (clamp_min({rate(failures, each)} - {rate(router('calls_recovered_total'), each)}, 0))"
    share = ratio(failed, rate(router("calls_total"), by))
    return f"irate({failures}[{INTERVAL}]) > 0 and on ({by}) {share} > 0.01"


def recent(counter, window):
    return f"increase({counter}[{window}])"


@dataclass(frozen=True)
class Problem:
    urgency: int
    text: str
    #: Has a series for each place with the problem.
    query: str
    #: The labels that name the place, separated by spaces.
    where: str = "cluster"
    alert: str | None = None

    def rows(self, position):
        places = f"group by (where) ({joined(self.query, 'where', *self.where.split())})"
        return labelled(f"{position} * {places}", problem=self.text, act=URGENCIES[self.urgency])


def at_node(urgency, text, query, alert=None):
    return Problem(urgency, text, with_node_name(query), "shard_node", alert)


def above_zero(urgency, text, query, alert, where="cluster"):
    return Problem(urgency, text, f"{query} > 0", where, alert)


FREE_DISK = ratio(node("disk_free_bytes"), node("disk_size_bytes"))
DAMAGE = union(
    f"{node('damaged_replicas')} > 0",
    f"{node('damaged_files_kept')} > 0",
    f"{recent(node('damaged_files_total'), '1h')} > 0",
)
ETCD_USED = ratio(placement("metadata_used_bytes"), placement("metadata_quota_bytes"))
#: A pending or deleted pod appears only here.
SILENT_MEMBERS = f"{placement('metadata_members_silent')} > 0 unless on (cluster) {up('metadata')} == 0"
DISCONNECTED = f"{series('fulcrum_metadata_disconnected')} == 1 unless on (cluster) {etcd_unavailable()}"
COMPACTED = recent(router("watches_ended_total", 'cause="compacted"'), "15m")
VIOLATIONS = recent(router("receipts_violated_total"), "15m")
DIFFERENCES = recent(node("scrub_differences_total"), "1d")
FORCED_START = node("leaderless_needs_forced_start")
STARTS = series("process_start_time_seconds", 'service=~"shard-node|router|coordinator"')
CLOCK_OFFSET = f"abs({node('clock_seconds')} - timestamp({node('clock_seconds')}))"

#: In the order of the table: causes precede their effects.
PROBLEMS = [
    Problem(NOW, "All processes are down", stopped_services(), "service", "ServiceDown"),
    Problem(NOW, "Node is down", stopped_nodes(), "shard_node", "ProcessDown"),
    Problem(NOW, "Node is unreachable", unreachable_nodes(), "shard_node"),
    Problem(NOW, "Process is down", f"{up('router|coordinator')} == 0", "service instance"),
    Problem(NOW, "etcd is unavailable", etcd_unavailable(), alert="MetadataUnreachable"),
    above_zero(NOW, "etcd was rolled back", series("fulcrum_metadata_rolled_back"), "MetadataRolledBack"),
    at_node(NOW, "Disk is full", f"{node('disk_full')} == 1", "DiskFull"),
    at_node(NOW, "Disk is almost full", f"{FREE_DISK} < 0.15 unless {node('disk_full')} == 1"),
    at_node(NOW, "Disk hangs", f"{node('disk_healthy')} == 0 unless {node('disk_full')} == 1", "DiskUnhealthy"),
    at_node(NOW, "Files are damaged", DAMAGE, "DataDamaged"),
    above_zero(NOW, "Group needs a forced start", FORCED_START, "MembersLostData", "keyspace group"),
    Problem(NOW, "Groups reject writes", union(WITHOUT_PRIMARY, WITHOUT_QUORUM), "keyspace"),
    Problem(NOW, "Calls fail", failing_calls(), "service instance"),
    above_zero(NOW, "Rebuilds are blocked", placement("rebuild_blocked"), "RebuildBlocked"),
    above_zero(NOW, "Tokens are unreadable", series("fulcrum_auth_tokens_unreadable"), "TokensUnreadable", "service"),
    above_zero(NOW, "Watch missed changes", COMPACTED, "WatchCompacted", "keyspace"),
    above_zero(NOW, "Receipts were invalid", VIOLATIONS, "ReceiptViolated", "reason"),
    above_zero(NOW, "Commit received an abort", node("invalid_aborts_total"), "InvalidAborts", "keyspace"),
    Problem(SOON, "Process keeps restarting", f"changes({STARTS}[30m]) >= 3", "service instance", "ProcessRestarts"),
    Problem(SOON, "Node is no scrape target", missing_targets(), "shard_node", "TargetMissing"),
    at_node(SOON, "Clock is off", f"{CLOCK_OFFSET} > 10", "ClockOff"),
    Problem(SOON, "Node is over 5 s behind", running_peers(f"{node('replication_lag_seconds')} > 5"), "shard_node"),
    Problem(SOON, "Node is on probation", running_peers(f"{node('replicas_on_probation')} > 0"), "shard_node"),
    Problem(SOON, "etcd member is down", f"{up('metadata')} == 0", "instance"),
    Problem(SOON, "etcd member is missing", SILENT_MEMBERS, alert="MetadataMemberMissing"),
    Problem(SOON, "No connection to etcd", DISCONNECTED, "service instance"),
    Problem(SOON, "etcd is over half of its quota", f"{ETCD_USED} > 0.5", alert="MetadataFillsUp"),
    above_zero(SOON, "Writes were lost", router("open_lost_writes"), "AcknowledgedWritesLost", "keyspace"),
    above_zero(SOON, "Replicas differ", DIFFERENCES, "ScrubDifferences", "keyspace"),
    above_zero(SOON, "Groups are under-replicated", placement("under_replicated_groups"), None),
    above_zero(SOON, "Cluster needs disks", placement("needs_disks"), "ClusterNeedsDisks"),
    at_node(SOON, "History lacks disk space", f"{node('history_lacks_space')} > 0", "HistoryShortened"),
]


def problems():
    """A series for each problem and place. The value is the position in the list."""
    return union(*(problem.rows(position) for position, problem in enumerate(PROBLEMS)))


def firing_alerts():
    """A series for each alert that fires. The value is its urgency."""

    def firing(severity, urgency):
        alerts = series("ALERTS", 'alertname=~"Fulcrum.*"', 'alertstate="firing"', f'severity="{severity}"')
        return labelled(
            f"{urgency} * group by (alert) ({joined(alerts, 'alert', 'alertname')})", act=URGENCIES[urgency]
        )

    return f"({firing('page', NOW)} or on (alert) {firing('ticket', SOON)})"


def highest_urgency():
    """The urgency of the worst problem or alert. It has no value if there is none."""

    def any_problem(urgency):
        queries = [f"group({problem.query})" for problem in PROBLEMS if problem.urgency == urgency]
        return f"{urgency} * {union(*queries)}"

    return f"min{union(any_problem(NOW), any_problem(SOON), firing_alerts())}"
