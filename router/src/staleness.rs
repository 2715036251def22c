//! Measures visibility delay and stale reads. See `internals/staleness.md`.
//!
//! The [`sampler`] keeps the requests that [`selection`] picks, including the commits of [`transactions`]. Twice per
//! second, the [`Measurement`] asks the nodes about them. A router without samples makes no calls.

mod sampler;
mod selection;
mod transactions;

pub(crate) use sampler::Sampler;
pub(crate) use transactions::SampledGroups;

use crate::metrics::Metrics;
use fulcrum_api::task;
use fulcrum_api::wire::internal::staleness_request::{Moment, Read, Write};
use fulcrum_api::wire::internal::{Freshness, StalenessRequest, StalenessResponse};
use fulcrum_api::wire::leaderless::{clock_from_wire, clock_to_wire};
use fulcrum_api::wire::staleness::QUESTIONS_MAX;
use fulcrum_api::wire::v1;
use fulcrum_routing::server::ServerContext;
use fulcrum_routing::{Backends, NodeClock, RoutingTable};
use fulcrum_types::{Mode, Mono, NodeId};
use sampler::{ReadSample, WriteSample};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Interval at which the router takes its samples, and repeats the question about a write.
const ROUND: Duration = Duration::from_millis(500);
/// The router waits this long before it asks, so that most replicas have the writes and resolutions.
const SETTLE: Duration = Duration::from_millis(150);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The router stops asking about a write after this time. It is the last bound of the latency buckets.
const DELAY_MAX: Duration = Duration::from_secs(10);

fulcrum_server::declare_metrics! {
    struct StalenessMetrics("fulcrum_router_") {
        visibility_delay_seconds: HistogramVec[keyspace, mode, zone] =
            "Time from the acknowledgement of a sampled write until a replica in the zone serves it.",
        weak_reads_total: IntCounterVec[keyspace, mode, level, freshness] =
            "Keys that weak gets have read, estimated from samples, by freshness: current, stale or unknown.",
        read_samples_total: IntCounterVec[keyspace, mode, level] = "Samples behind the estimate of weak reads.",
    }
}

/// Asks the nodes about samples, and records the results in the metrics.
pub(crate) struct Measurement {
    table: Arc<RoutingTable>,
    backends: Backends,
    metrics: StalenessMetrics,
    router_metrics: Arc<Metrics>,
}

impl Measurement {
    pub(crate) fn new(context: &ServerContext, router_metrics: Arc<Metrics>) -> Arc<Self> {
        let metrics = StalenessMetrics::new(&context.metrics);
        Arc::new(Self { table: context.table.clone(), backends: context.backends.clone(), metrics, router_metrics })
    }

    /// Measures forever. Each round has its own tasks, so that a silent node delays no later round.
    pub(crate) async fn run(self: Arc<Self>, sampler: Arc<Sampler>) {
        loop {
            sleep(ROUND - SETTLE).await;
            let (reads, writes) = sampler.take();
            sleep(SETTLE).await;

            for reads in reads.chunks(QUESTIONS_MAX) {
                task::spawn(self.clone().judge_reads(reads.to_vec()));
            }
            let view = self.table.view();
            for (node, places) in by_node(&writes, |write| view.map.replicas(write.group).to_vec()) {
                for places in places.chunks(QUESTIONS_MAX) {
                    task::spawn(self.clone().follow_writes(node, places.iter().map(|place| writes[*place]).collect()));
                }
            }
        }
    }

    /// Returns `None` if the node does not answer.
    async fn ask(&self, node: NodeId, request: StalenessRequest) -> Option<StalenessResponse> {
        let mut client = self.backends.client(&self.table.view(), node).ok()?;
        Some(timeout(CALL_TIMEOUT, client.staleness(request)).await.ok()?.ok()?.into_inner())
    }

    /// Asks a node about writes until it serves them, or [`DELAY_MAX`] has passed.
    async fn follow_writes(self: Arc<Self>, node: NodeId, mut writes: Vec<WriteSample>) {
        for write in writes.extract_if(.., |write| write.served_by == Some(node)) {
            self.record_delay(node, &write, Duration::ZERO);
        }

        while !writes.is_empty() {
            let asked_at = Instant::now();
            let question = |WriteSample { group, dot, .. }: &WriteSample| Write {
                group: group.0,
                actor: dot.actor.0,
                counter: dot.counter,
            };
            let request = StalenessRequest { writes: writes.iter().map(question).collect(), ..Default::default() };
            let mut answers = self.ask(node, request).await.unwrap_or_default().served_since_ns.into_iter();

            let clock = self.table.view().node_clock(node);
            writes.retain(|write| {
                let waited = asked_at - write.acknowledged;
                let delay = match (answers.next(), clock) {
                    (Some(since @ 1..), Some(clock)) => Mono(since).since(clock.at(write.acknowledged)),
                    _ if waited > DELAY_MAX => waited,
                    _ => return true,
                };
                self.record_delay(node, write, delay);
                false
            });
            sleep(ROUND).await;
        }
    }

    /// Ignores a replica that the cluster map no longer lists.
    fn record_delay(&self, node: NodeId, write: &WriteSample, delay: Duration) {
        let view = self.table.view();
        if let Some(keyspace) = view.map.keyspace_of(write.group)
            && view.map.replicas(write.group).contains(&node)
        {
            let zone = view.map.zone(node).unwrap_or_default();
            let labels = [keyspace.name.as_str(), write.mode.name(), zone];
            self.metrics.visibility_delay_seconds.with_label_values(&labels).observe(delay.as_secs_f64());
            self.router_metrics.usage().visibility(keyspace, zone, delay);
        }
    }

    /// Asks all replicas of each read's group whether the read has missed one of their writes.
    async fn judge_reads(self: Arc<Self>, mut reads: Vec<ReadSample>) {
        for read in reads.extract_if(.., |read| read.has_quorum) {
            self.record_read(&read, Freshness::Current);
        }
        self.complete_clocks(&mut reads).await;

        let view = self.table.view();
        let nodes = by_node(&reads, |read| view.map.replicas(read.group).to_vec());
        let responses = self.ask_each(&nodes, |request, place, clock| {
            let read = &reads[place];
            request.reads.push(Read {
                group: read.group.0,
                key_hash: read.key_hash,
                began_ns: clock.at(read.began).0,
                seen: Some(v1::VersionVector { dots: clock_to_wire(&read.seen) }),
                intents_through: read.intents_through,
            });
        });

        let mut answers = vec![Vec::new(); reads.len()];
        for (places, response) in nodes.values().zip(responses.await) {
            let mut given = response.reads.into_iter().map(|answer| Freshness::try_from(answer).unwrap_or_default());
            places.iter().for_each(|place| answers[*place].push(given.next().unwrap_or_default()));
        }
        for (read, answers) in reads.iter().zip(answers) {
            self.record_read(read, combine(read.mode, &answers));
        }
    }

    /// Adds to each `leaderless` read what its replica had when it arrived. A receipt omits the replaced writes.
    async fn complete_clocks(&self, reads: &mut [ReadSample]) {
        let nodes = by_node(reads, |read| (!read.mode.is_ordered()).then_some(read.replica));
        let responses = self.ask_each(&nodes, |request, place, clock| {
            let read = &reads[place];
            request.moments.push(Moment { group: read.group.0, at_ns: clock.at_arrival(read.began).0 });
        });

        let responses = responses.await;
        for (places, response) in nodes.values().zip(responses) {
            for (place, served) in places.iter().zip(response.served) {
                reads[*place].seen.merge(&clock_from_wire(&served.dots));
            }
        }
    }

    /// Asks each node about its samples. The response of a silent node is empty.
    async fn ask_each(
        &self,
        nodes: &BTreeMap<NodeId, Vec<usize>>,
        add_question: impl Fn(&mut StalenessRequest, usize, NodeClock),
    ) -> Vec<StalenessResponse> {
        let mut calls = Vec::new();
        for (node, places) in nodes {
            let mut request = StalenessRequest::default();
            if let Some(clock) = self.table.view().node_clock(*node) {
                places.iter().for_each(|place| add_question(&mut request, *place, clock));
            }
            calls.push(self.ask(*node, request));
        }
        task::join_all(calls).await.into_iter().map(Option::unwrap_or_default).collect()
    }

    fn record_read(&self, read: &ReadSample, freshness: Freshness) {
        let view = self.table.view();
        let Some(keyspace) = view.map.keyspace_of(read.group) else { return };
        let outcome = match freshness {
            Freshness::Stale => "stale",
            // After a split, the child may have acknowledged a write of the key.
            Freshness::Current if keyspace.slots.group_of(read.slot) == read.group => "current",
            _ => "unknown",
        };

        let name = keyspace.name.as_str();
        let mode = read.mode.name();
        let level = read.level.name();
        let reads = |outcome| self.metrics.weak_reads_total.with_label_values(&[name, mode, level, outcome]);
        let samples = self.metrics.read_samples_total.with_label_values(&[name, mode, level]);
        if samples.get() == 0 {
            // If a series appeared with its first stale reads, `rate()` would miss them.
            for outcome in ["current", "stale", "unknown"] {
                reads(outcome);
            }
        }
        reads(outcome).inc_by(read.weight);
        samples.inc();
    }
}

/// Returns for each node the places of the samples that concern it.
fn by_node<T, N>(samples: &[T], nodes_of: impl Fn(&T) -> N) -> BTreeMap<NodeId, Vec<usize>>
where
    N: IntoIterator<Item = NodeId>,
{
    let mut places: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
    for (place, sample) in samples.iter().enumerate() {
        for node in nodes_of(sample) {
            places.entry(node).or_default().push(place);
        }
    }
    places
}

/// Combines the answers of a group's replicas. A read is current only if each replica that accepts writes says so.
fn combine(mode: Mode, answers: &[Freshness]) -> Freshness {
    let is_complete = mode.is_ordered() || !answers.contains(&Freshness::Unspecified);
    if answers.contains(&Freshness::Stale) {
        Freshness::Stale
    } else if answers.contains(&Freshness::Current) && is_complete {
        Freshness::Current
    } else {
        Freshness::Unspecified
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Freshness::{Current, Stale, Unspecified};

    #[test]
    fn a_read_is_current_only_if_the_primary_or_all_leaderless_replicas_say_so() {
        let answers = [[Current, Current], [Current, Unspecified], [Unspecified, Unspecified], [Current, Stale]];
        let in_mode = |mode| answers.map(|answers| combine(mode, &answers));
        assert_eq!(in_mode(Mode::Raft), [Current, Current, Unspecified, Stale]);
        assert_eq!(in_mode(Mode::Leaderless), [Current, Unspecified, Unspecified, Stale]);
    }
}
