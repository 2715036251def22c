"""The dashboard Trade-offs: what each keyspace and mode costs the application, and what it guarantees."""

from dataclasses import replace

from grafana_foundation_sdk.builders.common import ScaleDistributionConfig
from grafana_foundation_sdk.models.common import ScaleDistribution

from .calls import (
    HIGHEST_BUCKET,
    LOST_WRITES,
    READS,
    UNREPORTED_LOSSES,
    WEAK_READS,
    WRITES,
    Calls,
    conflicts,
    keyspaces_in_use,
    lost_writes,
)
from .layout import dashboard, keyspaces, selection
from .panels import MODES, Style, graph, stat, table
from .promql import GROUP, RANGE, ROUTERS, labelled, or_none, ratio, router, union

#: Values that stand for a text in a cell.
UNKNOWN = -1
NOT_OFFERED = -2
TEXTS = {UNKNOWN: ("unknown", "orange"), NOT_OFFERED: ("not offered", "text")}

MODE = Style("string", texts={mode: (mode, colour) for mode, colour in MODES.items()})
LATENCY = Style("s", texts=TEXTS | {HIGHEST_BUCKET: ("over 10 s", "red")})
AVAILABLE = Style("percentunit", 3, {0: "red", 0.99: "orange", 0.9999: "green"})
WITHIN_GOAL = Style("percentunit", 3, {0: "red", 0.94: "orange", 0.99: "green"})
PAUSE = Style("s", colours={0: "green", 0.5: "orange", 5: "red"})
SHARE = Style("percentunit", 1, texts=TEXTS)
LOST = Style(colours={0: "green", 1: "red"}, texts=TEXTS)
CONFLICTS = Style(colours={0: "green", 1: "orange"})
BOUND = Style("s", colours={1: "orange"}, texts={HIGHEST_BUCKET: ("no bound", "orange")})

WRITE = 'level="write"'
LINEARIZABLE = 'level="linearizable"'
WEAK_MODES = 'mode=~"async|leaderless"'

UNSEEN = (
    "No router sees the calls that reach no router, or the time between client and router. If an application or a "
    "plain gRPC client repeats a call by itself, that counts as a new call."
)

total = Calls(window=RANGE)
by_mode = Calls("mode", RANGE)
by_keyspace = Calls("keyspace, mode", RANGE)
by_level = Calls("mode, level", RANGE)
of_mirrors = Calls("keyspace", RANGE)
over_time = Calls("mode")
keyspaces_over_time = Calls("keyspace, mode")


def while_routers_respond(query):
    """A figure of the time range would otherwise stay green after all routers have stopped."""
    return f"{query} and on () {ROUTERS}"


def in_order_of_modes(rows):
    ranks = union(*(labelled(f"vector({rank})", mode=mode) for rank, mode in enumerate(MODES)))
    return f"0 * {rows} + on (mode) group_left () {ranks}"


def stale_or_unknown(calls):
    return union(calls.stale(), calls.where(WEAK_READS).constant(UNKNOWN))


def unless_weak_mode(latency):
    return union(by_keyspace.where(WEAK_MODES).constant(NOT_OFFERED), latency)


def commit_latency(calls):
    """Omits the modes without commits in the window, whose quantile is not a number."""
    return f"({calls.quantile(0.5, 'commit_duration_seconds')} >= 0)"


def local_reads():
    served = total.rate("local_reads_total", 'outcome="served"')
    reads = by_level.rate("requests_total", 'mode="sync"', LINEARIZABLE, 'operation!="changes"')
    return union(f"clamp_max({served} / on () group_right () ({reads} > 0), 1)", f"0 * ({reads} > 0)")


def visibility_delay():
    return union(labelled(by_mode.visibility_delay(), level="write"), by_level.where(WRITE).constant(UNKNOWN))


def mirror_share(result: str) -> str:
    return ratio(of_mirrors.rate("mirror_reads_total", result), of_mirrors.rate("mirror_reads_total"))


def cross_zone_share():
    requests = over_time.where('operation!~"changes|commit|transaction_read"')
    return ratio(requests.rate("cross_zone_requests_total"), requests.rate("requests_total"))


FIRST_SCREEN = [
    stat(
        "Available",
        "Share of the calls in the time range that were answered, rounded down. A call counts once, however often its "
        f"client library repeats it. An error of the caller is an answer. {UNSEEN}",
        while_routers_respond(total.available()),
        AVAILABLE,
        caption="of the calls that reached a router",
    ).span(9),
    stat(
        "Within the latency goal",
        "Share of the answered calls in the time range that met their goal, rounded down. The goal is the setting "
        "latency_goal, plus the round trips between zones that the call needs. The objective is 99 %.",
        while_routers_respond(total.within_goal()),
        WITHIN_GOAL,
        alerts=["LatencyBudgetBurns"],
    ).span(5),
    stat(
        "Longest pause",
        "Longest time in the time range for which clients waited for a group, as in a failover. Consecutive failed "
        "calls count as one pause. The table names the keyspace.",
        while_routers_respond(total.longest_pause()),
        PAUSE,
    ).span(5),
    stat(
        "Acknowledged writes lost",
        "Writes of all zones that any failover has lost, also before the time range. `fulcrum failover report` lists "
        "them. Unknown while an old primary has not reported its log.",
        f"sum(max by ({GROUP}) ({LOST_WRITES})) > 0 or 0 * {ROUTERS} unless on () {UNREPORTED_LOSSES}",
        LOST,
    ).span(5),
    table(
        "Keyspaces: median latency, availability and consistency",
        "The calls of the time range. A commit is the last request of a transaction with writes. "
        "Weak reads have the level bounded, session or eventual. They are stale if they "
        "missed an acknowledged write, or if their freshness is unknown. Available writes include transactions. "
        "Conflicts are reads that returned siblings, and writes that last_writer_wins dropped. They and the lost "
        "writes cover the clients of all zones. Leaderless keyspaces have no failovers that could lose writes.",
        in_order_of_modes(f"group by (keyspace, mode) ({keyspaces_in_use()})"),
        {"keyspace": Style("string", min_width=160), "mode": Style("string")},
        [
            ("write", by_keyspace.where(WRITE).latency(0.5), LATENCY),
            ("commit", unless_weak_mode(commit_latency(by_keyspace)), LATENCY),
            ("linearizable read", unless_weak_mode(by_keyspace.where(LINEARIZABLE).latency(0.5)), LATENCY),
            ("weak read", by_keyspace.where(WEAK_READS).latency(0.5), LATENCY),
            ("writes available", by_keyspace.where(WRITES).available(), AVAILABLE),
            ("reads available", by_keyspace.where(READS).available(), AVAILABLE),
            ("longest pause", by_keyspace.longest_pause(), PAUSE),
            ("stale weak reads", stale_or_unknown(by_keyspace), SHARE),
            ("lost writes", lost_writes(UNKNOWN), LOST),
            ("conflicts", conflicts(), CONFLICTS),
        ],
    ).height(8),
    graph(
        "Latency: median write, without the time between client and router",
        "Latency of the answered writes, including their earlier attempts. The scale is logarithmic. The median of "
        f"several zones can jump between their latencies, so select one zone to compare keyspaces. {UNSEEN}",
        {"{{keyspace}} ({{mode}})": keyspaces_over_time.where(WRITE).latency(0.5)},
        "s",
    )
    # On a linear scale, the peak after one outage would flatten the differences between the modes.
    .scale_distribution(ScaleDistributionConfig().type(ScaleDistribution.LOG).log(10))
    .axis_soft_min(None)
    .span(12)
    .height(7),
    graph(
        "Availability: answered calls, without those that reached no router",
        "A call counts as failed until one of its attempts is answered. If you select a zone, a call that recovered in "
        f"another zone stays failed. A waiting call appears only after an attempt has ended. {UNSEEN}",
        {"{{keyspace}} ({{mode}})": keyspaces_over_time.available()},
        "percentunit",
        alerts=["RequestErrors"],
    )
    .axis_soft_min(0.99)
    .max(1)
    .span(12)
    .height(7),
]

DETAILS = [
    table(
        "Modes and levels",
        "The calls of the time range, by requested level. Attempts per call exceed 1 if client libraries repeat calls. "
        "Local reads are linearizable reads that a near sync backup served. Visibility is the p99 of the delay in the "
        "slowest keyspace and zone. 99 % of the reads proved the bound of their staleness. "
        "Stale reads count at their achieved level.",
        in_order_of_modes(by_level.per_second()),
        {"mode": MODE, "level": Style("string")},
        [
            ("calls", by_level.per_second(), Style("reqps")),
            ("attempts", by_level.attempts(), Style("short", 2)),
            ("p50", by_level.latency(0.5), LATENCY),
            ("p99", by_level.latency(0.99), LATENCY),
            ("within goal", by_level.within_goal(), WITHIN_GOAL),
            ("available", by_level.available(), AVAILABLE),
            ("pause", by_level.longest_pause(), PAUSE),
            ("local reads", local_reads(), SHARE),
            ("visibility", visibility_delay(), LATENCY),
            ("stale reads", stale_or_unknown(by_level), SHARE),
            ("bound", by_level.quantile(0.99, "served_staleness_seconds"), BOUND),
            ("lowered", by_level.lowered(by_level.rate("lowered_reads_total")), replace(SHARE, decimals=3)),
        ],
    ).height(19),
    graph(
        "Calls",
        "A batch, a scan and a transaction are one call each. The rate falls if clients reach no router. A mirror "
        "serves a hit from memory, a lowered read too but beyond max_stale, and sends a miss to a router.",
        {
            "{{mode}}": over_time.rate("calls_total"),
            "mirror of {{keyspace}}: {{result}}": Calls("keyspace, result").rate("mirror_reads_total"),
        },
        "reqps",
    ),
    graph(
        "Failed requests by cause",
        "Requests from routers to groups, in all attempts. The runbook on request errors explains the causes.",
        {"all": Calls().rate("errors_total"), "{{cause}}": f"{Calls('cause').rate('errors_total')} > 0"},
        "reqps",
    ).axis_soft_max(1),
    graph(
        "Latency: p99 of all calls, and median of commits",
        "The calls include their earlier attempts. The commits are the successful ones with writes, without the reads "
        "and earlier attempts of their transactions. 10 s means 10 s or more.",
        {"{{mode}}": over_time.latency(0.99), "{{mode}} commits": commit_latency(over_time)},
        "s",
    ),
    graph(
        "Pauses",
        "Longest time for which clients waited for a group. A pause stays visible for up to 2 minutes after its end.",
        {"{{mode}}": over_time.longest_pause()},
        "s",
    ),
    graph(
        "Requests that leave the clients' zone",
        "Share of the requests that went to a node in another zone, without transactions. It is 0 without zones.",
        {"{{mode}}": cross_zone_share()},
        "percentunit",
    ).max(1),
    graph(
        "Stale weak reads",
        "Share of the weak reads that missed an acknowledged write, or whose freshness is unknown. A gap means fewer "
        "than 20 samples.",
        {"{{mode}}": over_time.stale()},
        "percentunit",
    )
    .axis_soft_max(0.01)
    .no_value("Fewer than 20 samples"),
    graph(
        "Visibility delay, p99",
        "Time from the acknowledgement of a write until the slowest zone serves it. 10 s means 10 s or more. A gap "
        "means fewer than 20 samples. For mirrors, it is the proven age of their copies.",
        {
            "{{mode}}": over_time.visibility_delay(),
            "mirror of {{keyspace}}": Calls("keyspace").quantile(0.99, "mirror_age_seconds"),
        },
        "s",
    ).no_value("Fewer than 20 samples"),
    graph(
        "Lowered reads by reason",
        "distance: the primary is too far away for the latency target. silence: no response arrived in time. lag: the "
        "replica could not prove the level.",
        {"{{reason}}": or_none(Calls("reason").rate("lowered_reads_total"), "reason", ROUTERS)},
        "reqps",
    ).axis_soft_max(1),
]

MIRRORS = [
    table(
        "Mirrors",
        "The reads of mirrors in the time range. A lowered read came from memory, but beyond max_stale. The age is the "
        "p99 of the proven age just before a refresh. Clients report their reads only while they reach a router.",
        f"group by (keyspace) {of_mirrors.at_routers('max_over_time', 'mirrors')}",
        {"keyspace": Style("string", min_width=160)},
        [
            ("open now", f"sum by (keyspace) {Calls().at_routers('last_over_time', 'mirrors')}", Style("short")),
            ("reads", of_mirrors.rate("mirror_reads_total"), Style("reqps")),
            ("from memory", mirror_share('result!="miss"'), SHARE),
            ("lowered", mirror_share('result="lowered"'), SHARE),
            ("proven age", of_mirrors.quantile(0.99, "mirror_age_seconds"), LATENCY),
        ],
    ).height(8),
]

DASHBOARD = dashboard(
    "Trade-offs",
    "Latency and availability beside stale reads, lost writes and conflicts, for each keyspace and mode.",
    [keyspaces(), selection("zone", "Clients' zone", router("info"), "router_zone")],
    FIRST_SCREEN,
    {"Levels, attempts, pauses and staleness": DETAILS, "Mirrors": MIRRORS},
)
