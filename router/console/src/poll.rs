//! Polls the cluster while at least one page is open. All pages share the snapshots.
//!
//! Each poll asks every node for its status. The other sources are asked less often: the metadata store once per
//! second, and transactions only while a primary reports one in doubt. The router follows the loss certificates itself.
//! No source can delay a poll by more than 300 ms, so the page stays current during an outage.

mod buckets;
pub(crate) mod cluster;
mod counters;
pub(crate) mod history;
mod probe;
pub(crate) mod slots;
mod traffic;
pub(crate) mod verdicts;

use crate::inspector::Inspector;
use crate::model::{Cluster, InDoubt, Snapshot};
use crate::options::ConsoleOptions;
use crate::timers::{ANSWER_WAIT, SILENCE_TIMEOUT};
use cluster::ClusterTracker;
use counters::Counters;
use fulcrum_api::error::Unreachable;
use fulcrum_api::task;
use fulcrum_api::wire::internal::NodeStatusResponse;
use fulcrum_api::wire::types::millis;
use fulcrum_api::wire::{NodeAnswers, v1};
use fulcrum_cluster::ClusterMap;
use fulcrum_metadata::PlacementView;
use fulcrum_types::{GroupId, NodeId, TransactionId};
use history::History;
use probe::Probe;
use slots::SlotTracker;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, MissedTickBehavior};
use traffic::TrafficMeter;

/// Minimum time between two reads of the metadata store.
const METADATA_EVERY: Duration = Duration::from_secs(1);
/// The polls continue this long after the last page has closed, so that a reload loses no measurement.
const LINGER: Duration = Duration::from_secs(5);
/// Above this number of groups, reads of the metadata store get more time.
const SMALL_CLUSTER_GROUPS: f64 = 500.0;
/// A prepared transaction is listed from this age on. Younger ones are part of ordinary commits.
const IN_DOUBT_FROM_MS: u64 = 250;

/// Receives the newest snapshot. The value is `None` until the first poll has ended.
pub(crate) type Snapshots = watch::Receiver<Option<Arc<Snapshot>>>;

/// What the poller reads.
pub(crate) struct Source {
    pub(crate) inspector: Arc<dyn Inspector>,
    pub(crate) registry: prometheus::Registry,
    pub(crate) router: SocketAddr,
    pub(crate) options: ConsoleOptions,
}

/// Distributes snapshots to the open pages.
pub(crate) struct Feed {
    snapshots: watch::Sender<Option<Arc<Snapshot>>>,
    subscribed: Notify,
}

impl Feed {
    /// Starts the task that polls. It sleeps until a page subscribes.
    pub(crate) fn start(source: Source) -> Arc<Self> {
        let feed = Arc::new(Self { snapshots: watch::Sender::new(None), subscribed: Notify::new() });
        task::spawn(feed.clone().run(source));
        feed
    }

    /// Subscribes a page. The polls end [`LINGER`] after the last receiver is dropped.
    pub(crate) fn subscribe(&self) -> Snapshots {
        let snapshots = self.snapshots.subscribe();
        self.subscribed.notify_one();
        snapshots
    }

    /// Polls while a page is subscribed. Each such period has a new poller, which inherits only the history.
    async fn run(self: Arc<Self>, source: Source) {
        let mut poller = Poller::default();
        loop {
            self.subscribed.notified().await;
            // The notification can be left over from a page of the last period.
            if self.snapshots.is_closed() {
                continue;
            }

            poller = Poller { history: poller.history, ..Poller::default() };
            let mut ticks = tokio::time::interval(source.options.interval);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            ticks.tick().await;
            let mut watched_at = Instant::now();
            while watched_at.elapsed() < LINGER {
                self.snapshots.send_replace(Some(Arc::new(poller.poll(&source).await)));
                ticks.tick().await;
                if !self.snapshots.is_closed() {
                    watched_at = Instant::now();
                }
            }

            // The next page must not receive an old snapshot.
            self.snapshots.send_replace(None);
        }
    }
}

/// A node's answer, with the router's time of day at its arrival.
type NodeAnswer = Result<(NodeStatusResponse, u64), Unreachable>;

/// The state that is kept between polls.
#[derive(Default)]
struct Poller {
    /// The number of completed polls.
    number: u64,
    nodes: BTreeMap<NodeId, Probe<NodeAnswer>>,
    placement: Probe<Option<PlacementView>>,
    in_doubt: Probe<Option<v1::ListInDoubtResponse>>,
    cluster: ClusterTracker,
    slots: SlotTracker,
    history: History,
    traffic: TrafficMeter,
}

impl Poller {
    /// Asks all sources, and combines their answers.
    async fn poll(&mut self, source: &Source) -> Snapshot {
        let Source { inspector, options, .. } = source;
        let view = inspector.view();
        let map = &view.map;

        // The first poll has no previous answers.
        let wait = match self.number {
            0 => SILENCE_TIMEOUT,
            _ => ANSWER_WAIT.min(options.interval / 2),
        };
        let until = Instant::now() + wait;
        self.ask_metadata(inspector, map);
        let answers = self.ask_nodes(inspector, map, until).await;
        self.await_other_sources(inspector, &answers, until).await;

        let mut status = inspector.merge(&view, &answers);
        self.add_placement(inspector.as_ref(), &mut status, &answers);
        self.history.note_certificates(&inspector.certificates(map));
        let described = self.describe(map, &status, inspector.wall_ms());
        let counters = Counters::read(&source.registry.gather(), &status.nodes);
        let in_doubt = self.in_doubt.last().and_then(Option::as_ref);

        self.number += 1;
        Snapshot {
            number: self.number,
            cluster: Cluster {
                router: source.router.to_string(),
                version: env!("CARGO_PKG_VERSION"),
                interval_ms: millis(options.interval),
                values: options.values,
                ..described.cluster
            },
            traffic: self.traffic.measure(map, Instant::now(), counters),
            in_doubt: in_doubt.map(|list| old_transactions(map, list)).unwrap_or_default(),
            lab: options.extension.as_ref().map(|lab| lab.state()).unwrap_or_default(),
            ..described
        }
    }

    /// Returns the part of a snapshot that follows from a status. The trackers add what only a comparison with earlier
    /// polls can show.
    fn describe(&mut self, map: &ClusterMap, status: &v1::StatusResponse, time_ms: u64) -> Snapshot {
        let certificates = self.history.certificates();
        self.history.note_pauses(self.cluster.paused_since());
        let groups = self.cluster.groups(map, status, time_ms);
        let mut keyspaces = cluster::keyspaces(map, status, &groups, &certificates);
        self.slots.add(&mut keyspaces, status, time_ms);

        Snapshot {
            time_ms,
            cluster: Cluster {
                id: status.cluster_id.clone(),
                map_version: status.map_version,
                metadata: status.placement.is_some(),
                ..Cluster::default()
            },
            nodes: self.cluster.nodes(status, time_ms),
            routers: status.routers.clone(),
            keyspaces,
            groups,
            failovers: self.history.failovers(map),
            certificates,
            needs_disks: status.placement.as_ref().is_some_and(|placement| placement.needs_disks()),
            sharing_machine: status.placement.iter().flat_map(|placement| placement.sharing_machine.clone()).collect(),
            moves: status.placement.iter().flat_map(|placement| placement.moves.clone()).collect(),
            metadata_rollback: status.metadata_rollback.clone(),
            metadata_space: status.metadata_space,
            is_metadata_space_denied: status.is_metadata_space_denied,
            metadata_members: status.metadata_members.clone(),
            unreadable: status.unreadable_keyspaces.iter().map(|keyspace| keyspace.name.clone()).collect(),
            ..Snapshot::default()
        }
    }

    /// Starts a read of the metadata store, if one is due.
    fn ask_metadata(&mut self, inspector: &Arc<dyn Inspector>, map: &ClusterMap) {
        let every = scaled_by_groups(METADATA_EVERY, map.groups().len());
        let inspector = inspector.clone();
        self.placement.ask(every, async move { inspector.placement().await });
    }

    /// Asks every node of the map for its status, and waits for the answers until `until`.
    async fn ask_nodes(&mut self, inspector: &Arc<dyn Inspector>, map: &ClusterMap, until: Instant) -> NodeAnswers {
        self.nodes.retain(|node, _| map.nodes().contains_key(node));
        for &node in map.nodes().keys() {
            let inspector = inspector.clone();
            let status = async move { Ok((inspector.node_status(node).await?, inspector.wall_ms())) };
            self.nodes.entry(node).or_default().ask(Duration::ZERO, status);
        }

        // A slow node keeps its previous answer, until it has been silent for too long.
        let mut answers = NodeAnswers::new();
        for (node, probe) in &mut self.nodes {
            probe.wait(until).await;
            let last = if probe.is_overdue(SILENCE_TIMEOUT) { None } else { probe.last() };
            let answer = match last {
                Some(Ok((status, arrived_ms))) => {
                    self.history.note_failovers(&status.failovers, *arrived_ms);
                    Ok(status.clone())
                }
                Some(Err(why)) => Err(why.clone()),
                None => Err(Unreachable::new("no answer within 1 s")),
            };
            answers.insert(*node, answer);
        }
        answers
    }

    /// Asks for transactions if a node reports one in doubt, and waits for the slower sources.
    async fn await_other_sources(&mut self, inspector: &Arc<dyn Inspector>, answers: &NodeAnswers, until: Instant) {
        if answers.values().flatten().any(|status| status.in_doubt_ms >= IN_DOUBT_FROM_MS) {
            let inspector = inspector.clone();
            let list = async move { inspector.in_doubt().await.ok() };
            self.in_doubt.ask(Duration::ZERO, list);
        } else {
            self.in_doubt = Probe::default();
        }

        self.placement.wait(until).await;
        self.in_doubt.wait(until).await;
    }

    /// Adds what the metadata store knows, if it answers.
    fn add_placement(&self, inspector: &dyn Inspector, status: &mut v1::StatusResponse, answers: &NodeAnswers) {
        if self.placement.is_overdue(scaled_by_groups(SILENCE_TIMEOUT, status.groups.len())) {
            return;
        }
        let Some(Some(view)) = self.placement.last() else { return };
        inspector.add_placement(status, view.clone(), answers);
    }
}

/// Extends a time in proportion above 500 groups, because each read of the metadata store lists all groups.
fn scaled_by_groups(time: Duration, groups: usize) -> Duration {
    time.mul_f64((groups as f64 / SMALL_CLUSTER_GROUPS).max(1.0))
}

/// Converts the transactions that have been in doubt for at least [`IN_DOUBT_FROM_MS`].
fn old_transactions(map: &ClusterMap, list: &v1::ListInDoubtResponse) -> Vec<InDoubt> {
    let old = list.transactions.iter().filter(|transaction| transaction.age_ms >= IN_DOUBT_FROM_MS);
    old.filter_map(|transaction| {
        Some(InDoubt {
            id: TransactionId::from(transaction.id?).to_string(),
            group: transaction.group,
            keyspace: map.keyspace_of(GroupId(transaction.group))?.name.clone(),
            home: transaction.home.map(|home| home.group),
            participants: transaction.participants.iter().map(|participant| participant.group).collect(),
            age_ms: transaction.age_ms,
            locked_keys: transaction.locked_keys,
        })
    })
    .collect()
}
