//! Computes rates, latencies and shares from the differences between readings of the router's metrics.
//!
//! The metrics are totals since the router started. Each poll of the console adds one reading. A *window* subtracts an
//! earlier reading from the current one: that of the last poll, of 5 s ago, or of 60 s ago. A [`Cost`] has the results
//! for one keyspace and consistency level.

use super::counters::{CallCounters, Counters};
use crate::model::{Buckets, Cost, Rejections, Traffic, Visibility, WeakReads};
use fulcrum_cluster::ClusterMap;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// Window of the rates and latencies in the costs. It is short, so that a slow replica shows quickly.
const SHORT_WINDOW: Duration = Duration::from_secs(5);
/// Window of the share of answered calls, the staleness and the errors. A failover stays visible for this long.
const LONG_WINDOW: Duration = Duration::from_secs(60);
/// A rate per second that is lower in both windows comes from the long one, because the short one has too few calls.
const LOW_RATE: f64 = 2.0;
/// Order of the levels in the costs.
const LEVELS: [&str; 7] = ["write", "transaction", "linearizable", "snapshot", "bounded", "session", "eventual"];
/// Minimum number of commit waits in the short window from which a node can count as the slowest.
const COMMIT_WAITS_MIN: u64 = 4;
/// Share of the commit waits from which a node is the slowest.
const SLOWEST_SHARE: f64 = 0.8;
/// The staleness of reads that proved no bound.
const UNBOUNDED_MS: f64 = -1.0;

/// A span of time that ends with the current reading.
#[derive(Clone, Copy)]
struct Window<'a> {
    seconds: f64,
    /// The reading at its start.
    start: &'a Counters,
}

struct Windows<'a> {
    last_poll: Window<'a>,
    short: Window<'a>,
    long: Window<'a>,
}

/// The readings of the last 60 s, oldest first.
#[derive(Default)]
pub(super) struct TrafficMeter {
    readings: VecDeque<(Instant, Counters)>,
}

impl TrafficMeter {
    /// Adds a reading and returns the traffic up to it. A window is shorter if the polls began within it.
    pub(super) fn measure(&mut self, map: &ClusterMap, now: Instant, counters: Counters) -> Traffic {
        let traffic = self.traffic_until(map, now, &counters);

        // Keep one reading from before the long window, as its start.
        self.readings.push_back((now, counters));
        while self.readings.get(1).is_some_and(|(read_at, _)| now - *read_at >= LONG_WINDOW) {
            self.readings.pop_front();
        }
        traffic
    }

    /// Returns the traffic up to a reading, without keeping the reading.
    pub(super) fn traffic_until(&self, map: &ClusterMap, now: Instant, counters: &Counters) -> Traffic {
        let window = |length| self.window(now, length).unwrap_or(Window { seconds: 0.0, start: counters });
        let windows =
            Windows { last_poll: window(Duration::ZERO), short: window(SHORT_WINDOW), long: window(LONG_WINDOW) };
        traffic_in(map, &windows, counters)
    }

    /// Returns the shortest window of at least `length`, or else the longest one. `None` before the first reading.
    fn window(&self, now: Instant, length: Duration) -> Option<Window<'_>> {
        let oldest = self.readings.front()?;
        let (read_at, start) = self.readings.iter().rfind(|(read_at, _)| now - *read_at >= length).unwrap_or(oldest);
        Some(Window { seconds: (now - *read_at).as_secs_f64(), start })
    }
}

/// Computes the traffic from the reading `now` and the readings at the starts of the windows.
fn traffic_in(map: &ClusterMap, windows: &Windows<'_>, now: &Counters) -> Traffic {
    let seconds = windows.last_poll.seconds;
    // Some figures concern the whole router.
    let mut traffic = Traffic {
        seconds,
        slowest_node: slowest_node(windows.short.start, now),
        rejections: rejections(windows.long.start.rejections, now.rejections),
        latency_goal: now.latency_goal,
        receipts_violated: now.receipts_violated,
        tokens_unreadable: now.tokens_unreadable,
        tls_expires: now.tls_expires,
        restorable_seconds: now.restorable_seconds,
        ..Traffic::default()
    };

    for (key @ (name, level), total) in &now.calls {
        let Some(keyspace) = map.keyspace_by_name(name) else {
            continue;
        };
        let last = total.since(windows.last_poll.start.calls.get(key));
        let short = total.since(windows.short.start.calls.get(key));
        let long = total.since(windows.long.start.calls.get(key));

        // Rates and outcomes are sums over the levels of a keyspace.
        let rates = traffic.rates.entry(name.clone()).or_default();
        rates.ok += per_second(last.answered(), seconds);
        // A transaction between two attempts counts as failed. In a window this short, each conflict would show.
        if level != "transaction" || now.errors_in(name) > windows.last_poll.start.errors_in(name) {
            rates.failed += per_second(last.failed(), seconds);
        }
        if level == "write" || level == "transaction" {
            rates.writes += per_second(last.answered(), seconds);
            traffic.write_latencies.entry(name.clone()).or_default().add(&short.latencies);
        }
        let outcomes = traffic.outcomes.entry(name.clone()).or_default();
        outcomes.calls += long.all;
        outcomes.failed += long.failed();
        outcomes.timed += long.latencies.count();
        outcomes.slow += long.slow;

        let short_rate = per_second(short.answered(), windows.short.seconds);
        let long_rate = per_second(long.answered(), windows.long.seconds);
        traffic.costs.push(Cost {
            keyspace: name.clone(),
            mode: keyspace.options.mode.name(),
            level: level.clone(),
            rate: if short_rate.max(long_rate) < LOW_RATE { long_rate } else { short_rate },
            p50_ms: short.latencies.quantile_ms(0.5),
            p99_ms: short.latencies.quantile_ms(0.99),
            answered: answered_share(&long),
            stale_ms: stale_ms(&long),
        });
    }

    // Count the errors of the long window by keyspace and cause.
    for (key @ (name, cause), total) in &now.errors {
        let errors = total.saturating_sub(windows.long.start.errors.get(key).copied().unwrap_or(0));
        let outcomes = traffic.outcomes.entry(name.clone()).or_default();
        outcomes.errors.insert(cause.clone(), errors);
    }

    add_staleness(&mut traffic, map, windows.long.start, now);
    traffic.costs.sort_by_cached_key(|cost| {
        let keyspace = map.keyspace_by_name(&cost.keyspace).map(|keyspace| keyspace.id);
        (keyspace, LEVELS.iter().position(|level| *level == cost.level))
    });
    traffic
}

/// Adds the visibility delays and the weak reads that have samples since the reading `start`.
fn add_staleness(traffic: &mut Traffic, map: &ClusterMap, start: &Counters, now: &Counters) {
    let exists = |name: &str| map.keyspace_by_name(name).is_some();

    for (key, total) in &now.visibility {
        let (keyspace, zone) = key.clone();
        let delays = total.since(start.visibility.get(key).unwrap_or(&Buckets::default()));
        if exists(&keyspace)
            && let Some(p99_ms) = delays.quantile_ms(0.99)
        {
            traffic.visibility.push(Visibility { keyspace, zone, samples: delays.count(), p99_ms });
        }
    }

    for (key, total) in &now.weak_reads {
        let (keyspace, level) = key.clone();
        let counts = total.since(start.weak_reads.get(key).copied().unwrap_or_default());
        if exists(&keyspace) && counts.samples > 0 {
            traffic.weak_reads.push(WeakReads { keyspace, level, counts });
        }
    }
}

/// A rate with two decimals. 0 for an empty window.
fn per_second(count: u64, seconds: f64) -> f64 {
    if seconds > 0.0 { (count as f64 / seconds * 100.0).round() / 100.0 } else { 0.0 }
}

/// The share of the calls that got an answer. `None` without calls.
fn answered_share(calls: &CallCounters) -> Option<f64> {
    (calls.all > 0).then(|| (calls.all - calls.failed()) as f64 / calls.all as f64)
}

/// The highest staleness bound of the reads, in milliseconds. `None` if no read has reported its staleness.
fn stale_ms(calls: &CallCounters) -> Option<f64> {
    let bound = calls.staleness.highest()?;
    Some(if bound.is_finite() { (bound * 1e3).round() } else { UNBOUNDED_MS })
}

fn rejections(start: Rejections, now: Rejections) -> Rejections {
    Rejections {
        handshakes: now.handshakes.saturating_sub(start.handshakes),
        calls: now.calls.saturating_sub(start.calls),
        connections: now.connections.saturating_sub(start.connections),
    }
}

/// The node with at least 80 % of the commit waits. Among equally fast nodes, the waits spread evenly.
fn slowest_node(start: &Counters, now: &Counters) -> Option<u64> {
    let mut new_waits = Vec::new();
    for (node, total) in &now.commit_waits {
        // A node that is new in this window has no waits yet.
        let before = start.commit_waits.get(node).unwrap_or(total);
        new_waits.push((*node, total.saturating_sub(*before)));
    }

    let all: f64 = new_waits.iter().map(|(_, waits)| *waits as f64).sum();
    let (node, waits) = new_waits.into_iter().max_by_key(|(_, waits)| *waits)?;
    let dominates = waits >= COMMIT_WAITS_MIN && waits as f64 >= SLOWEST_SHARE * all;
    dominates.then_some(node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Rates, ReadCounts};
    use crate::testing::Recording;
    use fulcrum_server::metrics::{
        CallMetrics, CallOutcome, CallSample, CallState, CallStep, Metrics, RequestMetrics, RequestSample,
    };
    use fulcrum_types::{AbortCause, GroupId, RequestError, TransactionId};

    /// A reading with these totals for the writes of `orders`, and for the commit waits of the nodes 2 and 3.
    fn reading(ok: u64, failed: u64, waits: [u64; 2]) -> Counters {
        let writes = CallCounters { all: ok + failed, failures: failed, ..CallCounters::default() };
        Counters {
            calls: [(("orders".to_owned(), "write".to_owned()), writes)].into(),
            commit_waits: [(2, waits[0]), (3, waits[1])].into(),
            ..Counters::default()
        }
    }

    #[test]
    fn each_figure_covers_its_own_window_and_nothing_before_the_first_poll() {
        let (map, start) = (Recording::healthy().map, Instant::now());
        let mut meter = TrafficMeter::default();
        let mut at = |second, counters| meter.measure(&map, start + Duration::from_secs(second), counters);
        let first = at(0, reading(1000, 1000, [0, 0]));
        assert_eq!((first.seconds, first.costs[0].rate, first.costs[0].answered), (0.0, 0.0, None));

        let failing = at(1, reading(1075, 1025, [0, 0]));
        let (ok, writes, failed) = (75.0, 75.0, 25.0);
        assert_eq!(failing.rates["orders"], Rates { ok, writes, failed });
        assert_eq!(failing.costs[0].answered, Some(0.75));

        let mut later = (2..=61).map(|second| at(second, reading(1065 + 10 * second, 1025, [0, 0])).costs.remove(0));
        let after_6_s = later.nth(4).unwrap();
        assert_eq!((after_6_s.rate, after_6_s.answered), (10.0, Some(125.0 / 150.0)));
        assert_eq!(later.last().unwrap().answered, Some(1.0));
        assert_eq!(meter.readings.len(), 61);
    }

    #[test]
    fn an_idle_minute_does_not_lower_the_rate_of_later_calls() {
        let (map, start) = (Recording::healthy().map, Instant::now());
        let rate_after_65_s = |total_at: fn(u64) -> u64| {
            let mut meter = TrafficMeter::default();
            let mut rate = 0.0;
            for second in 0..=65 {
                let counters = reading(total_at(second), 0, [0, 0]);
                rate = meter.measure(&map, start + Duration::from_secs(second), counters).costs[0].rate;
            }
            rate
        };
        assert_eq!(rate_after_65_s(|second| 3 * second.saturating_sub(60)), 3.0);
        assert_eq!(rate_after_65_s(|second| second / 10), 0.1);
        assert_eq!(rate_after_65_s(|second| 100 * second.min(60)), 0.0);
    }

    #[test]
    fn commits_count_against_the_configured_goal_and_a_retried_conflict_is_no_failure() {
        let map = Recording::healthy().map;
        let registry = Metrics::new();
        let goal = Duration::from_millis(300);
        let requests = RequestMetrics::new(&registry);
        let calls = CallMetrics::new(&registry);
        calls.set_latency_goal(goal);

        let id = TransactionId::default();
        let conflict = RequestError::Aborted { id, cause: AbortCause::Conflict { with: id } };
        let unavailable = RequestError::Aborted { id, cause: AbortCause::NotPrepared { group: GroupId(1) } };
        let keyspace = map.keyspace_by_name("orders").unwrap();
        let level = "transaction";
        let operation = "commit";
        for (ms, state, outcome, error) in [
            (1, CallState::Unspecified, CallOutcome::Answered, None),
            (320, CallState::Unspecified, CallOutcome::Answered, None),
            (1, CallState::Unspecified, CallOutcome::Conflict, Some(&conflict)),
            (280, CallState::Failed, CallOutcome::Answered, None),
            (1, CallState::Unspecified, CallOutcome::Failed, Some(&unavailable)),
        ] {
            let waited = Duration::from_millis(ms);
            calls.record(&CallSample {
                keyspace,
                groups: &[],
                level,
                operation,
                calls: 1,
                state,
                step: CallStep::Main,
                outcome,
                latency: waited,
                waited,
                took: waited,
            });
            requests.record(&RequestSample {
                keyspace,
                level,
                operation,
                requests: 1,
                error,
                left_zone: None,
                staleness: None,
            });
        }

        let now = Counters::read(&registry.registry().gather(), &[]);
        let window = Window { seconds: 1.0, start: &Counters::default() };
        let traffic = traffic_in(&map, &Windows { last_poll: window, short: window, long: window }, &now);
        assert_eq!(traffic.rates["orders"], Rates { ok: 3.0, writes: 3.0, failed: 1.0 });
        assert_eq!(traffic.costs[0].answered, Some(0.75));
        let outcomes = &traffic.outcomes["orders"];
        assert_eq!([outcomes.calls, outcomes.failed, outcomes.timed, outcomes.slow], [4, 1, 3, 1]);
        assert_eq!(traffic.latency_goal, goal);
        assert_eq!((outcomes.errors["not_prepared"], outcomes.errors.values().sum::<u64>()), (1, 1));
    }

    #[test]
    fn old_samples_do_not_make_a_cut_off_replica_look_fresh() {
        let reading = |late: u64| {
            let delays = Buckets(vec![(0.001, 9000), (10.0, 9000), (f64::INFINITY, 9000 + late)]);
            let reads = ReadCounts { samples: 900 + late, current: 9000, stale: 2 * late, unknown: late };
            Counters {
                visibility: [(("orders".to_owned(), "c".to_owned()), delays)].into(),
                weak_reads: [(("orders".to_owned(), "eventual".to_owned()), reads)].into(),
                ..Counters::default()
            }
        };
        let map = Recording::healthy().map;
        let mut meter = TrafficMeter::default();
        let first = meter.measure(&map, Instant::now(), reading(0));
        assert!(first.visibility.is_empty() && first.weak_reads.is_empty());

        let later = meter.measure(&map, Instant::now(), reading(30));
        assert_eq!((later.visibility[0].samples, later.visibility[0].p99_ms), (30, 10_000.0));
        let ReadCounts { samples, current, stale, unknown } = later.weak_reads[0].counts;
        assert_eq!([samples, current, stale, unknown], [30, 0, 60, 30]);
    }

    #[test]
    fn a_node_is_the_slowest_only_if_it_has_nearly_all_new_commit_waits() {
        let slowest = |waits| slowest_node(&reading(0, 0, [50, 0]), &reading(0, 0, waits));
        assert_eq!(slowest([51, 9]), Some(3));
        assert_eq!(slowest([55, 6]), None);
        assert_eq!(slowest([50, 3]), None);
    }
}
