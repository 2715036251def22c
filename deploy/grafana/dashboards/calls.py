"""The figures that an application sees: latency, availability, stale reads, lost writes and conflicts."""

from dataclasses import dataclass, replace

from .promql import GROUP, INTERVAL, KEYSPACE, RANGE, labelled, node, quantile, ratio, router, series, union

#: Staleness is an estimate, which is unknown below this number of samples.
MIN_SAMPLES = 20
#: The highest bucket of the histograms, in seconds. A quantile of this value means "at least".
HIGHEST_BUCKET = 10

WRITES = 'level=~"write|transaction"'
READS = 'level!~"write|transaction"'
ORDERED = 'mode!="leaderless"'
WEAK_READS = 'level=~"bounded|session|eventual"'


def rounded_down(share):
    """Rounds to 0.001 %, so that 100 % means all. The small addend absorbs errors of floating point."""
    return f"(floor(1e5 * clamp({share}, 0, 1) + 1e-6) / 1e5)"


def rounded_up(share, digits):
    """Rounds so that 0 % means none."""
    return f"(ceil(1e{digits} * clamp_max({share}, 1)) / 1e{digits})"


@dataclass(frozen=True)
class Calls:
    """The calls of the selected keyspaces and zones within `window`. Each figure has the labels of `by`."""

    by: str = ""
    window: str = INTERVAL
    matchers: tuple[str, ...] = ()

    def where(self, *matchers):
        return replace(self, matchers=self.matchers + matchers)

    def at_routers(self, function, metric, *matchers):
        """Applies a function over the window at each router of the zones. A router counts even if it has stopped."""
        samples = router(metric, KEYSPACE, *self.matchers, *matchers)
        routers = router("info", 'router_zone=~"$zone"')
        in_zone = f"last_over_time({routers}[{self.window}])"
        return f"({function}({samples}[{self.window}]) and on (cluster, instance) {in_zone})"

    def rate(self, counter, *matchers):
        return f"sum by ({self.by}) {self.at_routers('rate', counter, *matchers)}"

    def quantile(self, rank, histogram):
        return quantile(rank, replace(self, by=f"le, {self.by}").rate(f"{histogram}_bucket"))

    def per_second(self):
        return f"({self.rate('calls_total')} > 0)"

    def constant(self, value):
        """Has `value` wherever there were calls."""
        return f"({value} + 0 * {self.per_second()})"

    def latency(self, rank):
        return self.quantile(rank, "request_duration_seconds")

    def available(self):
        # A call can fail at one router and recover at another, so the sums precede the difference.
        # Both counters rest on the claims of callers. Each keyspace and level fails between none and all of its calls.
        each = replace(self, by=f"cluster, keyspace, level, {self.by}")
        failed = f"clamp_min({each.rate('calls_failed_total')} - {each.rate('calls_recovered_total')}, 0)"
        limited = union(f"{each.rate('calls_total')} < {failed}", failed)
        return rounded_down(f"1 - sum by ({self.by}) {limited} / {self.per_second()}")

    def within_goal(self):
        return rounded_down(f"1 - {ratio(self.rate('calls_slow_total'), self.rate('request_duration_seconds_count'))}")

    def attempts(self):
        return f"({self.rate('call_attempts_total')} / {self.per_second()})"

    def longest_pause(self):
        return (
            f"(max by ({self.by}) {self.at_routers('max_over_time', 'longest_pause_seconds')} and {self.per_second()})"
        )

    def lowered(self, lowered_reads):
        """The share of the reads that a rate of lowered reads makes up. Routers count both for each group."""
        reads = self.rate("requests_total", READS, 'operation!="changes"')
        return union(rounded_up(ratio(lowered_reads, reads), digits=5), f"0 * ({reads} > 0)")

    def has_samples(self, counter):
        return f"(sum by ({self.by}) {self.at_routers('increase', counter)} >= {MIN_SAMPLES})"

    def stale(self):
        """The share of the weak reads that missed a write. Reads of unknown freshness count as stale."""
        reads = self.rate("weak_reads_total")
        stale = union(self.rate("weak_reads_total", 'freshness!="current"'), f"0 * {reads}")
        known = self.rate("weak_reads_total", 'freshness!="unknown"')
        share = rounded_up(ratio(stale, reads), digits=3)
        return f"({share} and {known} > 0 and {self.has_samples('read_samples_total')})"

    def visibility_delay(self):
        """The p99 of each mode's slowest keyspace and zone. A cut-off replica counts with any number of samples."""
        each = replace(self, by="cluster, keyspace, mode, zone")
        delay = each.quantile(0.99, "visibility_delay_seconds")
        sampled = each.has_samples("visibility_delay_seconds_count")
        return f"max by (mode) ({delay} and {sampled} or {delay} >= {HIGHEST_BUCKET})"


#: Each router reports all lost writes, so they belong to no zone.
LOST_WRITES = router("lost_writes", KEYSPACE)
UNREPORTED_LOSSES = f"({router('unknown_losses', KEYSPACE)} > 0)"


def keyspaces_in_use(*matchers):
    """Has a series for each keyspace and mode with calls from any zone, because losses belong to no zone."""
    calls = router("calls_total", KEYSPACE, *matchers)
    return f"group by (cluster, keyspace, mode) (last_over_time({calls}[{RANGE}]))"


def lost_writes(unknown):
    """The writes lost within the time range. Has the value `unknown` while an old primary has not reported."""
    # A keyspace can change its mode. Its losses then belong to `async`, if that was one of them.
    weakest = keyspaces_in_use('mode="async"')
    mode = f"({weakest} or on (cluster, keyspace) {keyspaces_in_use(ORDERED)})"
    now = f"max by ({GROUP}) (max_over_time({LOST_WRITES}[{RANGE}]))"
    before = f"max by ({GROUP}) (max_over_time({LOST_WRITES}[5m] offset {RANGE}))"
    lost = f"sum by (cluster, keyspace) ({now} - {before} or {now})"
    return union(
        f"sum by (keyspace, mode) ({mode} * on (cluster, keyspace) group_left () {lost}) > 0",
        f"{unknown} * group by (keyspace, mode) ({mode} and on (cluster, keyspace) {UNREPORTED_LOSSES})",
        f"0 * group by (keyspace, mode) ({keyspaces_in_use(ORDERED)})",
    )


def conflicts():
    """The reads with siblings and the dropped writes within the time range. Only `leaderless` has any."""

    def count(counter):
        return f"round(sum by (keyspace) (increase({counter}[{RANGE}])))"

    with_siblings = count(node("sibling_entries_count", KEYSPACE))
    # Each replica counts a drop.
    dropped = count(series("fulcrum_concurrent_writes_dropped_total", KEYSPACE))
    replicas = f"max by (keyspace) (count by ({GROUP}) (last_over_time({node('leaderless_ready', KEYSPACE)}[{RANGE}])))"
    found = f"({with_siblings} + {union(f'ceil({dropped} / {replicas})', f'0 * {with_siblings}')})"
    return union(labelled(found, mode="leaderless"), f"0 * group by (keyspace, mode) ({keyspaces_in_use(ORDERED)})")
