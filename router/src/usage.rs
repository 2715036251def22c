//! Records how clients have used each keyspace in the last 30 to 60 s, as the input of an advice.
//!
//! The metrics cannot replace this record. They lack the features and bounds of requests, and mix the latencies of
//! different primary zones.

mod samples;
mod transactions;

pub(crate) use samples::{Round, Sample, access_of, call_of, layout_of};
pub(crate) use transactions::TransactionUsage;

use bytes::Bytes;
use foldhash::HashMap;
use fulcrum_advice::{Access, ByZone, Clients, Demand, KeySample, Path, Request, UsedFeature, median};
use fulcrum_cluster::keyspace::{Timing, ZoneList};
use fulcrum_cluster::{ClusterMap, Keyspace, KeyspaceOptions};
use fulcrum_routing::{RequestPurpose, RoutedRequest, RoutingView};
use fulcrum_types::{
    Condition, GroupId, KeyspaceId, Level, Mode, Mutation, Operation, Query, READ_LEASE_DEMAND_HEARTBEATS, ReadRequest,
    WriteOp, splitmix,
};
use parking_lot::Mutex;
use samples::PathBuilder;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// A record covers the current period and the previous one.
const PERIOD: Duration = Duration::from_secs(30);
/// Rates are averages over at least this time, so that the first requests do not look like a flood.
const SPAN_MIN: Duration = Duration::from_secs(2);
/// The first requests of a record can be probes long before the load. One early put would dilute the traffic of its
/// router against that of the others.
const EARLY_REQUESTS: u64 = 10;
/// With this many requests, rates therefore ignore the time of the early ones.
const LOAD_REQUESTS_MIN: u64 = 5 * EARLY_REQUESTS;
/// A median uses at most this many of the newest samples.
const SAMPLES_MAX: usize = 128;
/// A series samples this many events of a period fully, half of as many further ones, then a third, and so on.
const FULLY_SAMPLED: u64 = 4096;
/// A measured median is unknown with fewer samples.
const SAMPLES_MIN: usize = 20;
/// A report omits the older samples of a kind of request once it has this many distinct paths, or has read this many
/// calls from [`SAMPLES_MIN`] samples or more.
const PATHS_MAX: usize = 32;
const CALLS_MAX: usize = 4096;
/// A request adds at most this many of its keys to a sample.
const KEYS_PER_REQUEST: usize = 4;
/// Short hashes keep the reports small.
const KEY_HASHES: u64 = 1_000_000;

/// The options under which a router has measured. A change of them discards the record.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Setting {
    mode: Mode,
    primary_zone: Option<String>,
    zones: ZoneList,
}

impl Setting {
    fn of(KeyspaceOptions { mode, primary_zone, zones, .. }: &KeyspaceOptions) -> Self {
        Self { mode: *mode, primary_zone: primary_zone.clone(), zones: zones.clone() }
    }

    pub(crate) fn applies_to(&self, keyspace: &Keyspace) -> bool {
        let options = &keyspace.options;
        self.mode == options.mode && self.primary_zone == options.primary_zone && self.zones == options.zones
    }
}

/// Events of one kind.
#[derive(Clone)]
struct Series<T> {
    current: u64,
    previous: u64,
    /// Newest first.
    samples: VecDeque<T>,
}

impl<T> Default for Series<T> {
    fn default() -> Self {
        Self { current: 0, previous: 0, samples: VecDeque::new() }
    }
}

impl<T> Series<T> {
    fn add(&mut self, events: u64, sample: Option<T>) {
        self.current += events;
        if let Some(sample) = sample {
            self.samples.truncate(SAMPLES_MAX - 1);
            self.samples.push_front(sample);
        }
    }

    /// Whether the next event is a sample. A busy series would replace most samples before a report reads them.
    fn wants_sample(&self) -> bool {
        splitmix::hash(self.current).is_multiple_of(self.current / FULLY_SAMPLED + 1)
    }

    fn count(&self) -> u64 {
        self.current + self.previous
    }

    /// Forgets the previous period. Returns whether any event remains.
    fn next_period(&mut self) -> bool {
        self.previous = std::mem::take(&mut self.current);
        self.samples.truncate(self.previous as usize);
        self.previous > 0
    }
}

impl Series<Duration> {
    fn median_ms(&self, samples_min: usize) -> Option<f64> {
        if self.samples.len() < samples_min {
            return None;
        }
        median(self.samples.iter().map(|time| (time.as_secs_f64() * 1e3, 1.0)))
    }
}

impl Series<u32> {
    fn add_keys<'a>(&mut self, keys: impl Iterator<Item = &'a Bytes>) {
        for (number, key) in keys.enumerate() {
            self.add(1, (number < KEYS_PER_REQUEST && self.wants_sample()).then(|| hash_of(key)));
        }
    }

    fn key_sample(&self, seconds: f64) -> KeySample {
        KeySample { per_second: self.count() as f64 / seconds, hashes: self.samples.iter().copied().collect() }
    }
}

/// A sample, and the number of coalesced calls that it stands for.
type WeightedSample = (Arc<Sample>, f64);

impl Series<WeightedSample> {
    /// The measured median and the paths come from the same samples, so that the model can be checked against it.
    fn summary(&self, seconds: f64, builder: &mut PathBuilder) -> (Demand, Vec<(Path, f64)>) {
        let mut paths: BTreeMap<Path, f64> = BTreeMap::new();
        let mut times = Vec::new();
        let mut calls = 0;
        for (index, (sample, weight)) in self.samples.iter().enumerate() {
            *paths.entry(builder.path(sample)).or_default() += weight;
            times.extend(sample.took.map(|took| (took.as_secs_f64() * 1e3, *weight)));
            calls += sample.rounds.iter().map(Vec::len).sum::<usize>();
            if paths.len() >= PATHS_MAX || (calls >= CALLS_MAX && index + 1 >= SAMPLES_MIN) {
                break;
            }
        }

        let per_second = self.count() as f64 / seconds;
        let total_weight: f64 = paths.values().sum();
        let rates = paths.into_iter().map(|(path, weight)| (path, per_second * weight / total_weight));
        let measured_ms = if times.len() < SAMPLES_MIN { None } else { median(times) };
        (Demand { requests: self.count(), per_second, measured_ms }, rates.collect())
    }
}

/// All routers of a release compute the same hash.
fn hash_of(key: &[u8]) -> u32 {
    let mut hasher = DefaultHasher::new();
    hasher.write(key);
    (hasher.finish() % KEY_HASHES) as u32
}

/// The record of one keyspace.
#[derive(Clone)]
struct KeyspaceUsage {
    setting: Setting,
    began: Instant,
    period_began: Instant,
    /// When the last of the [`EARLY_REQUESTS`] has arrived.
    load_began: Option<Instant>,
    requests: BTreeMap<Request, Series<WeightedSample>>,
    features: BTreeMap<UsedFeature, Series<()>>,
    visibility: ByZone<Series<Duration>>,
    bounds: Series<Duration>,
    /// The keys of `linearizable` gets, and those that transactions read.
    read_keys: Series<u32>,
    written_keys: Series<u32>,
    /// When each group last had a get that would make a backup request read leases.
    last_gets: HashMap<GroupId, Instant>,
}

impl KeyspaceUsage {
    fn new(keyspace: &Keyspace) -> Self {
        let now = Instant::now();
        Self {
            setting: Setting::of(&keyspace.options),
            began: now,
            period_began: now,
            load_began: None,
            requests: BTreeMap::new(),
            features: BTreeMap::new(),
            visibility: ByZone::new(),
            bounds: Series::default(),
            read_keys: Series::default(),
            written_keys: Series::default(),
            last_gets: HashMap::default(),
        }
    }

    fn uses(&mut self, feature: UsedFeature) {
        if feature.exists_in(self.setting.mode) {
            self.features.entry(feature).or_default().add(1, None);
        }
    }

    fn add(&mut self, request: &RoutedRequest, took: Option<Duration>) {
        if request.purpose == RequestPurpose::Watch {
            return self.uses(UsedFeature::Watches);
        }
        if matches!(request.operation, Operation::Outcome { .. }) {
            return self.uses(UsedFeature::OutcomeLookups);
        }
        let scans_cut = matches!(&request.operation, Operation::Scan(scan) if scan.reads_cut());
        if scans_cut || matches!(request.operation, Operation::Cut(_)) {
            return self.uses(UsedFeature::Snapshots);
        }

        let count = request.operation.requests() as u64;
        let level = request.kind.read_level();
        // Batches and scans record the whole request instead of its parts.
        if request.is_one_key || request.purpose == RequestPurpose::AwaitLock {
            let mut call = call_of(request);
            self.demand_read_lease(&mut call);
            self.add_requests(Request::at(level), count, || Sample { rounds: vec![vec![call]], keys: 1, took });
        }
        match level {
            None => {
                request.operation.write_ops().filter_map(feature_of).for_each(|feature| self.uses(feature));
                self.written_keys.add_keys(request.operation.write_ops().map(|write| &write.key));
            }
            Some(Level::Linearizable) => {
                self.uses(UsedFeature::LinearizableReads);
                if let Operation::Read(ReadRequest { query: Query::Get { keys, .. }, .. }) = &request.operation {
                    self.read_keys.add_keys(keys.iter());
                }
            }
            Some(Level::Bounded(bound)) => self.bounds.add(count, Some(bound)),
            Some(Level::Session | Level::Eventual | Level::Snapshot) => {}
        }
    }

    fn add_sample(&mut self, kind: Request, mut sample: Sample) {
        sample.rounds.iter_mut().flatten().for_each(|call| self.demand_read_lease(call));
        self.add_requests(kind, 1, || sample);
    }

    /// Records a get that can be local. Without a recent one, it finds no read lease and needs the primary.
    fn demand_read_lease(&mut self, (group, access): &mut (GroupId, Access)) {
        if *access != Access::Local {
            return;
        }
        let now = Instant::now();
        let demand_lasts = Timing::default().heartbeat * READ_LEASE_DEMAND_HEARTBEATS;
        if self.last_gets.insert(*group, now).is_none_or(|last| now - last > demand_lasts) {
            *access = Access::Linearizable;
        }
    }

    fn add_requests(&mut self, kind: Request, count: u64, sample: impl FnOnce() -> Sample) {
        let series = self.requests.entry(kind).or_default();
        series.add(count, series.wants_sample().then(|| (Arc::new(sample()), count as f64)));
        if self.load_began.is_none() && self.count() >= EARLY_REQUESTS {
            self.load_began = Some(Instant::now());
        }
    }

    fn count(&self) -> u64 {
        self.requests.values().map(Series::count).sum()
    }

    /// The time over which the rates are averaged.
    fn span(&self) -> Duration {
        let count = self.count();
        let span = match self.load_began {
            Some(began) if began > self.began && count >= LOAD_REQUESTS_MIN => {
                began.elapsed().mul_f64(count as f64 / (count - EARLY_REQUESTS) as f64)
            }
            _ => self.began.elapsed(),
        };
        span.max(SPAN_MIN)
    }

    /// Begins the next period if it is due. Returns whether the keyspace is still in use.
    fn expire(&mut self, now: Instant) -> bool {
        if now - self.period_began >= PERIOD {
            self.began = std::mem::replace(&mut self.period_began, now);
            self.requests.retain(|_, series| series.next_period());
            self.features.retain(|_, series| series.next_period());
            self.visibility.retain(|_, series| series.next_period());
            self.bounds.next_period();
            self.read_keys.next_period();
            self.written_keys.next_period();
        }
        !self.requests.is_empty() || !self.features.is_empty()
    }

    fn summary(&self, builder: &mut PathBuilder) -> Clients {
        let seconds = self.span().as_secs_f64();
        let delay = |(zone, series): (&String, &Series<Duration>)| Some((zone.clone(), series.median_ms(SAMPLES_MIN)?));
        let mut clients = Clients {
            bound_ms: self.bounds.median_ms(1),
            read_keys: vec![self.read_keys.key_sample(seconds)],
            written_keys: vec![self.written_keys.key_sample(seconds)],
            visibility_ms: self.visibility.iter().filter_map(delay).collect(),
            features: self.features.keys().copied().collect(),
            ..Clients::default()
        };
        for (request, series) in &self.requests {
            let (demand, paths) = series.summary(seconds, builder);
            clients.demand.insert(*request, demand);
            clients.paths.insert(*request, paths);
        }
        clients
    }
}

fn feature_of(write: &WriteOp) -> Option<UsedFeature> {
    match write.mutation {
        Mutation::Renew { .. } => Some(UsedFeature::Locks),
        Mutation::Increment { .. } | Mutation::IncrementUpTo { .. } => Some(UsedFeature::Increments),
        Mutation::Append { .. } => Some(UsedFeature::Appends),
        _ => (write.condition != Condition::None).then_some(UsedFeature::Conditions),
    }
}

/// The records of the keyspaces with recent traffic at this router.
#[derive(Default)]
pub(crate) struct Usage {
    keyspaces: Mutex<BTreeMap<KeyspaceId, KeyspaceUsage>>,
    /// Set while the cluster has fewer than two zones. It gets no advice, so requests skip the lock.
    is_off: AtomicBool,
}

impl Usage {
    /// Applies a newer cluster map.
    pub(crate) fn follow(&self, map: &ClusterMap) {
        let zones: BTreeSet<_> = map.nodes().values().filter_map(|node| node.zone.as_deref()).collect();
        self.is_off.store(zones.len() < 2, Ordering::Relaxed);
    }

    /// Whether requests are recorded.
    pub(crate) fn is_on(&self) -> bool {
        !self.is_off.load(Ordering::Relaxed)
    }

    /// Records a successful request. `took` is `None` if its latency is that of another level.
    pub(crate) fn request(&self, request: &RoutedRequest, took: Option<Duration>) {
        self.update(&request.keyspace, |usage| usage.add(request, took));
    }

    /// Records the use of a feature that no request to a group shows.
    pub(crate) fn feature(&self, keyspace: &Keyspace, feature: UsedFeature) {
        self.update(keyspace, |usage| usage.uses(feature));
    }

    /// Records a successful request that can wait for several groups.
    pub(crate) fn sample(&self, keyspace: &Keyspace, kind: Request, sample: Sample) {
        if sample.rounds.iter().any(|round| !round.is_empty()) {
            self.update(keyspace, |usage| usage.add_sample(kind, sample));
        }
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
    pub(crate) fn summary(
        &self,
        view: &RoutingView,
        keyspace: KeyspaceId,
        local_reads: bool,
    ) -> Option<(Setting, Clients)> {
        let usage = self.keyspaces.lock().get(&keyspace)?.clone();
        let clients = usage.summary(&mut PathBuilder::new(view, keyspace, local_reads));
        Some((usage.setting, Clients { local_reads, ..clients }))
    }

    fn update(&self, keyspace: &Keyspace, change: impl FnOnce(&mut KeyspaceUsage)) {
        if !self.is_on() {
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

    #[tokio::test(start_paused = true)]
    async fn a_report_has_the_rate_of_the_load_and_only_gets_that_can_be_local() {
        let (dispatch, _) = crate::dispatch::tests::dispatch(9);
        let keyspace = dispatch.keyspace("k").unwrap();
        let get = Sample { rounds: vec![vec![(keyspace.group_of(b"k"), Access::Local)]], keys: 1, took: None };
        let mut usage = KeyspaceUsage::new(&keyspace);
        for pause_ms in [0, 15_000].into_iter().chain([100; 98]) {
            tokio::time::advance(Duration::from_millis(pause_ms)).await;
            usage.add_sample(Request::Linearizable, get.clone());
        }

        let rates = |local_reads| {
            let clients = usage.summary(&mut PathBuilder::new(&dispatch.table.view(), keyspace.id, local_reads));
            Vec::from_iter(clients.paths[&Request::Linearizable].iter().map(|(_, rate)| format!("{rate:.1}")))
        };
        assert_eq!(rates(true), ["0.2", "9.8"], "the first two gets find no read lease");
        assert_eq!(rates(false), ["10.0"]);
    }

    #[tokio::test]
    async fn the_measured_median_weighs_a_coalesced_request_by_its_calls() {
        let (dispatch, keyspace) = crate::dispatch::tests::dispatch(9);
        let mut usage = KeyspaceUsage::new(&keyspace);
        for (calls, seconds) in [(1, 1); 100].into_iter().chain([(64, 2); 5]) {
            let get = Sample { rounds: Vec::new(), keys: 1, took: Some(Duration::from_secs(seconds)) };
            usage.add_requests(Request::Linearizable, calls, || get);
        }

        let clients = usage.summary(&mut PathBuilder::new(&dispatch.table.view(), keyspace.id, true));
        assert_eq!(clients.demand[&Request::Linearizable].measured_ms, Some(2000.0));
    }

    #[test]
    fn a_busy_series_samples_few_of_its_events() {
        let is_sampled = |current: &u64| Series::<()> { current: *current, ..Series::default() }.wants_sample();
        assert!((0..FULLY_SAMPLED).all(|event| is_sampled(&event)));
        assert!((20..80).contains(&(100 * FULLY_SAMPLED..101 * FULLY_SAMPLED).filter(is_sampled).count()));
    }

    #[test]
    fn a_series_forgets_its_events_and_samples_after_two_periods() {
        let mut series = Series::default();
        (0..500).for_each(|_| series.add(1, Some(Duration::from_secs(2))));
        assert!(series.next_period());
        (0..30).for_each(|_| series.add(1, Some(Duration::from_secs(1))));
        assert_eq!((series.count(), series.median_ms(20), series.samples.len()), (530, Some(2000.0), SAMPLES_MAX));

        assert!(series.next_period());
        assert_eq!((series.count(), series.median_ms(20), series.median_ms(31)), (30, Some(1000.0), None));
        assert!(!series.next_period());
    }
}
