//! Records how clients have used each keyspace in the last 30 to 60 s, as the input of an advice.
//!
//! The metrics cannot replace this record. They lack the features and bounds of requests, and mix the latencies of
//! different primary zones.

use foldhash::HashMap;
use fulcrum_advice::{ByZone, Clients, Demand, Request, UsedFeature, median};
use fulcrum_cluster::{ClusterMap, Keyspace};
use fulcrum_routing::{RequestKind, RoutedRequest};
use fulcrum_types::{Condition, KeyspaceId, Level, Mode, Mutation, Operation, WriteOp};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// A record covers the current period and the previous one.
const PERIOD: Duration = Duration::from_secs(30);
/// Rates are averages over at least this time, so that the first requests do not look like a flood.
const SPAN_MIN: Duration = Duration::from_secs(2);
/// A median uses at most this many of the newest samples.
const SAMPLES_MAX: usize = 128;
/// A measured median is unknown with fewer samples.
const SAMPLES_MIN: usize = 20;

/// The options under which a router has measured. A change of them discards the record.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Setting {
    mode: Mode,
    primary_zone: Option<String>,
}

impl Setting {
    pub(crate) fn applies_to(&self, keyspace: &Keyspace) -> bool {
        self.mode == keyspace.options.mode && self.primary_zone == keyspace.options.primary_zone
    }
}

/// Events of one kind.
#[derive(Clone, Default)]
struct Series {
    current: u64,
    previous: u64,
    /// Newest first.
    samples_ms: VecDeque<f32>,
}

impl Series {
    fn add(&mut self, events: u64, sample: Option<Duration>) {
        self.current += events;
        if let Some(sample) = sample {
            self.samples_ms.truncate(SAMPLES_MAX - 1);
            self.samples_ms.push_front(sample.as_secs_f32() * 1e3);
        }
    }

    fn count(&self) -> u64 {
        self.current + self.previous
    }

    fn median_ms(&self, samples_min: usize) -> Option<f64> {
        if self.samples_ms.len() < samples_min {
            return None;
        }
        median(self.samples_ms.iter().map(|ms| (f64::from(*ms), 1.0)))
    }

    /// Forgets the previous period. Returns whether any event remains.
    fn next_period(&mut self) -> bool {
        self.previous = std::mem::take(&mut self.current);
        self.samples_ms.truncate(self.previous as usize);
        self.previous > 0
    }
}

/// The record of one keyspace.
#[derive(Clone)]
struct KeyspaceUsage {
    setting: Setting,
    began: Instant,
    period_began: Instant,
    requests: BTreeMap<Request, Series>,
    features: BTreeMap<UsedFeature, Series>,
    visibility: ByZone<Series>,
    bounds: Series,
    /// The `session` reads without a position.
    new_sessions: Series,
}

impl KeyspaceUsage {
    fn new(keyspace: &Keyspace) -> Self {
        let now = Instant::now();
        Self {
            setting: Setting { mode: keyspace.options.mode, primary_zone: keyspace.options.primary_zone.clone() },
            began: now,
            period_began: now,
            requests: BTreeMap::new(),
            features: BTreeMap::new(),
            visibility: ByZone::new(),
            bounds: Series::default(),
            new_sessions: Series::default(),
        }
    }

    fn uses(&mut self, feature: UsedFeature) {
        if feature.exists_in(self.setting.mode) {
            self.features.entry(feature).or_default().add(1, None);
        }
    }

    fn add(&mut self, request: &RoutedRequest, took: Option<Duration>) {
        if matches!(request.name, "watch" | "changes") {
            return self.uses(UsedFeature::Watches);
        }
        if matches!(request.operation, Operation::Outcome { .. }) {
            return self.uses(UsedFeature::OutcomeLookups);
        }
        if matches!(request.operation, Operation::Cut(_)) {
            return self.uses(UsedFeature::Snapshots);
        }

        let count = request.operation.requests() as u64;
        let level = request.kind.read_level();
        self.requests.entry(Request::at(level)).or_default().add(count, took);
        let needs_primary = matches!(request.kind, RequestKind::ReadAtPrimary(_)) && self.setting.mode.is_ordered();
        match level {
            None => request.operation.write_ops().filter_map(feature_of).for_each(|feature| self.uses(feature)),
            Some(Level::Linearizable) => self.uses(UsedFeature::LinearizableReads),
            Some(Level::Bounded(bound)) => self.bounds.add(count, Some(bound)),
            Some(Level::Session) if needs_primary => self.new_sessions.add(count, None),
            Some(Level::Session | Level::Eventual) => {}
        }
    }

    /// Begins the next period if it is due. Returns whether the keyspace is still in use.
    fn expire(&mut self, now: Instant) -> bool {
        if now - self.period_began >= PERIOD {
            self.began = std::mem::replace(&mut self.period_began, now);
            self.requests.retain(|_, series| series.next_period());
            self.features.retain(|_, series| series.next_period());
            self.visibility.retain(|_, series| series.next_period());
            self.bounds.next_period();
            self.new_sessions.next_period();
        }
        !self.requests.is_empty() || !self.features.is_empty()
    }

    fn summary(&self) -> Clients {
        let seconds = self.began.elapsed().max(SPAN_MIN).as_secs_f64();
        let demand = |series: &Series| Demand {
            requests: series.count(),
            per_second: series.count() as f64 / seconds,
            measured_ms: series.median_ms(SAMPLES_MIN),
        };
        let delay = |(zone, series): (&String, &Series)| Some((zone.clone(), series.median_ms(SAMPLES_MIN)?));
        let session_reads = self.requests.get(&Request::Session).map_or(0, Series::count);
        Clients {
            round_trips_ms: ByZone::new(),
            demand: self.requests.iter().map(|(request, series)| (*request, demand(series))).collect(),
            bound_ms: self.bounds.median_ms(1),
            sessions_are_new: 2 * self.new_sessions.count() > session_reads,
            visibility_ms: self.visibility.iter().filter_map(delay).collect(),
            features: self.features.keys().copied().collect(),
        }
    }
}

fn feature_of(write: &WriteOp) -> Option<UsedFeature> {
    match write.mutation {
        Mutation::Renew { .. } => Some(UsedFeature::Locks),
        Mutation::Increment { .. } => Some(UsedFeature::Increments),
        _ => (write.condition != Condition::None).then_some(UsedFeature::Conditions),
    }
}

/// The records of the keyspaces with recent traffic at this router.
#[derive(Default)]
pub(crate) struct Usage {
    keyspaces: Mutex<HashMap<KeyspaceId, KeyspaceUsage>>,
    /// Set while the cluster has fewer than two zones. It gets no advice, so requests skip the lock.
    is_off: AtomicBool,
}

impl Usage {
    /// Applies a newer cluster map.
    pub(crate) fn follow(&self, map: &ClusterMap) {
        let zones: BTreeSet<_> = map.nodes().values().filter_map(|node| node.zone.as_deref()).collect();
        self.is_off.store(zones.len() < 2, Ordering::Relaxed);
    }

    /// Records a successful request. `took` is `None` if its latency is that of another level.
    pub(crate) fn request(&self, request: &RoutedRequest, took: Option<Duration>) {
        self.update(&request.keyspace, |usage| usage.add(request, took));
    }

    /// Records the use of a feature that no request to a group shows.
    pub(crate) fn feature(&self, keyspace: &Keyspace, feature: UsedFeature) {
        self.update(keyspace, |usage| usage.uses(feature));
    }

    /// Records committed transactions. Each weighs as much as a write.
    pub(crate) fn commits(&self, keyspace: &Keyspace, commits: u64) {
        self.feature(keyspace, UsedFeature::Transactions);
        self.update(keyspace, |usage| usage.requests.entry(Request::Write).or_default().add(commits, None));
    }

    /// Records the visibility delay of a write at a replica in `zone`.
    pub(crate) fn visibility(&self, keyspace: &Keyspace, zone: &str, delay: Duration) {
        self.update(keyspace, |usage| usage.visibility.entry(zone.to_owned()).or_default().add(1, Some(delay)));
    }

    /// Forgets old traffic, and that of dropped or altered keyspaces. Returns the keyspaces that remain.
    pub(crate) fn expire(&self, map: &ClusterMap) -> BTreeSet<KeyspaceId> {
        let now = Instant::now();
        let mut keyspaces = self.keyspaces.lock();
        keyspaces.retain(|id, usage| {
            map.keyspace(*id).is_some_and(|keyspace| usage.setting.applies_to(keyspace)) && usage.expire(now)
        });
        keyspaces.keys().copied().collect()
    }

    /// Summarizes a keyspace, without round trips. It sorts a copy of the samples, so that no request waits for that.
    pub(crate) fn summary(&self, keyspace: KeyspaceId) -> Option<(Setting, Clients)> {
        let usage = self.keyspaces.lock().get(&keyspace)?.clone();
        let clients = usage.summary();
        Some((usage.setting, clients))
    }

    fn update(&self, keyspace: &Keyspace, change: impl FnOnce(&mut KeyspaceUsage)) {
        if self.is_off.load(Ordering::Relaxed) {
            return;
        }
        let mut keyspaces = self.keyspaces.lock();
        let usage = keyspaces.entry(keyspace.id).or_insert_with(|| KeyspaceUsage::new(keyspace));
        // Only `expire` knows which of two settings is the current one.
        if usage.setting.applies_to(keyspace) {
            change(usage);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_series_forgets_its_events_and_samples_after_two_periods() {
        let mut series = Series::default();
        (0..500).for_each(|_| series.add(1, Some(Duration::from_secs(2))));
        assert!(series.next_period());
        (0..30).for_each(|_| series.add(1, Some(Duration::from_secs(1))));
        assert_eq!((series.count(), series.median_ms(20), series.samples_ms.len()), (530, Some(2000.0), SAMPLES_MAX));

        assert!(series.next_period());
        assert_eq!((series.count(), series.median_ms(20), series.median_ms(31)), (30, Some(1000.0), None));
        assert!(!series.next_period());
    }
}
