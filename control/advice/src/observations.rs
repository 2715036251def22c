//! The input of the model: distances, disks, the places of the replicas, and the recent traffic of one keyspace.

use fulcrum_cluster::KeyspaceOptions;
use fulcrum_placement::Load;
use fulcrum_types::{KeyspaceId, Level, Mode, NodeId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use strum::Display;

/// Values by the name of a zone.
pub type ByZone<T> = BTreeMap<String, T>;

/// What the cluster has measured about one keyspace.
#[derive(Clone, Debug, Default)]
pub struct Observations {
    /// The number of groups with each layout.
    pub layouts: BTreeMap<Layout, u32>,
    /// The zone and the machine of each node.
    pub nodes: BTreeMap<NodeId, Load>,
    /// The options of the other keyspaces that its transactions use.
    pub other_keyspaces: BTreeMap<KeyspaceId, KeyspaceOptions>,
    /// The typical disk of each zone that has responded.
    pub disks: ByZone<Disk>,
    /// The round trips from the nodes of each zone to those of each zone. One direction is enough.
    pub round_trips_ms: ByZone<ByZone<f64>>,
    /// The traffic, by the zone of its routers.
    pub clients: ByZone<Clients>,
    /// The nodes and routers that have not responded, and other reasons for doubt.
    pub warnings: Vec<String>,
}

impl Observations {
    /// The calls of all recorded paths.
    pub fn calls(&self) -> impl Iterator<Item = &Call> {
        self.clients.values().flat_map(|clients| clients.paths.values().flatten()).flat_map(|(path, _)| path.calls())
    }

    /// The round trip between the nodes of two zones, if it was measured.
    pub(crate) fn round_trip(&self, one: &str, other: &str) -> Option<f64> {
        let measured = |from: &str, to: &str| self.round_trips_ms.get(from)?.get(to).copied();
        measured(one, other).into_iter().chain(measured(other, one)).reduce(f64::min)
    }
}

/// The zone of each replica of a group. The primary comes first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Layout(pub Vec<String>);

impl Layout {
    pub(crate) fn replicas_in(&self, zone: &str) -> usize {
        self.0.iter().filter(|own| *own == zone).count()
    }

    /// Moves the primary to `zone`. If the group has no replica there, the zone with most replicas gives one up.
    pub(crate) fn with_primary_in(&self, zone: Option<&str>) -> Self {
        let mut moved = self.clone();
        let Some(zone) = zone else { return moved };
        let most_crowded = (0..self.0.len()).max_by_key(|replica| self.replicas_in(&self.0[*replica]));
        if let Some(replica) = self.0.iter().position(|own| own == zone).or(most_crowded) {
            moved.0[replica] = zone.to_owned();
            moved.0.swap(0, replica);
        }
        moved
    }
}

/// The recent fsyncs of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Disk {
    /// The median time to write and sync a batch.
    pub fsync_ms: f64,
    /// The share of the time in which an fsync was running.
    pub utilization: f64,
}

/// The recent traffic of one router, or of all routers of a zone.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Clients {
    /// The round trip from the router to the nodes of each zone.
    pub round_trips_ms: ByZone<f64>,
    /// The requests of each kind.
    pub demand: BTreeMap<Request, Demand>,
    /// The median bound of the `bounded` reads.
    pub bound_ms: Option<f64>,
    /// The paths of each kind of request, with their rates.
    pub paths: BTreeMap<Request, Vec<(Path, f64)>>,
    /// Whether a router has the setting `local_reads` on.
    pub local_reads: bool,
    /// The keys of `linearizable` gets, by router.
    pub read_keys: Vec<KeySample>,
    /// The keys of writes and commits, by router.
    pub written_keys: Vec<KeySample>,
    /// The median visibility delay of the writes, by the zone of the replica.
    pub visibility_ms: ByZone<f64>,
    /// The features that the requests have used.
    pub features: BTreeSet<UsedFeature>,
}

impl Clients {
    pub(crate) fn per_second(&self, request: Request) -> f64 {
        self.demand.get(&request).map_or(0.0, |demand| demand.per_second)
    }

    /// Adds another router of the same zone. Medians cannot be added, so those of the busier router count.
    pub fn add(&mut self, other: Self) {
        if self.bound_ms.is_none() || other.per_second(Request::Bounded) > self.per_second(Request::Bounded) {
            self.bound_ms = other.bound_ms;
        }
        if other.per_second(Request::Write) > self.per_second(Request::Write) {
            self.visibility_ms.extend(other.visibility_ms);
        }
        self.round_trips_ms.extend(other.round_trips_ms);
        self.features.extend(other.features);
        self.local_reads |= other.local_reads;
        self.read_keys.extend(other.read_keys);
        self.written_keys.extend(other.written_keys);
        for (request, paths) in other.paths {
            self.paths.entry(request).or_default().extend(paths);
        }

        for (request, more) in other.demand {
            let demand = self.demand.entry(request).or_default();
            if more.per_second > demand.per_second {
                demand.measured_ms = more.measured_ms.or(demand.measured_ms);
            }
            demand.requests = demand.requests.saturating_add(more.requests);
            demand.per_second += more.per_second;
        }
    }
}

/// What a request needs from one group, in any mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Access {
    /// A write or a prepare.
    Write,
    /// A `linearizable` read that only the primary serves.
    Linearizable,
    /// A `linearizable` get that can be a local read in `sync`.
    Local,
    /// A `bounded` read.
    Bounded,
    /// A `session` read without a position in its group. No backup serves it.
    NewSession,
    /// Any other `session` read.
    Session,
    /// An `eventual` read.
    Eventual,
}

/// A call to a group. The model does not distinguish the groups of a keyspace that have the same layout.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Call {
    /// What the call needs.
    pub access: Access,
    /// The present layout of the group.
    pub layout: Layout,
    /// The keyspace of the group, if a transaction leaves the advised one. No choice affects such a call.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other_keyspace: Option<KeyspaceId>,
}

/// The calls for which a request has waited.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Path {
    /// The parallel calls of each round, and the number of such rounds.
    pub rounds: Vec<(BTreeSet<Call>, u32)>,
    /// The number of keys that a local read needs. One dirty key makes the request wait for a primary.
    pub keys: u32,
}

impl Path {
    pub(crate) fn calls(&self) -> impl Iterator<Item = &Call> {
        self.rounds.iter().flat_map(|(calls, _)| calls)
    }
}

/// The newest keys that one router has read or written.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct KeySample {
    /// The rate of all such keys.
    pub per_second: f64,
    /// One hash for each use of a key.
    pub hashes: Vec<u32>,
}

/// The successful requests of one kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Demand {
    /// Their number.
    pub requests: u64,
    /// Their rate.
    pub per_second: f64,
    /// Their median latency at the router. `None` with too few samples.
    pub measured_ms: Option<f64>,
}

/// A kind of request with its own latency.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// A write.
    #[strum(to_string = "write")]
    Write,
    /// A `linearizable` read.
    #[strum(to_string = "linearizable read")]
    Linearizable,
    /// A `bounded` read.
    #[strum(to_string = "bounded read")]
    Bounded,
    /// A `session` read.
    #[strum(to_string = "session read")]
    Session,
    /// An `eventual` read.
    #[strum(to_string = "eventual read")]
    Eventual,
    /// A batch of gets, at any level.
    #[strum(to_string = "batch get")]
    BatchGet,
    /// A batch of writes.
    #[strum(to_string = "batch write")]
    BatchWrite,
    /// One page of a scan of all groups, at any level.
    #[strum(to_string = "scan")]
    Scan,
    /// One page of a scan within one partition key.
    #[strum(to_string = "partition scan")]
    PartitionScan,
    /// A read of a transaction, or the validation of a transaction without writes.
    #[strum(to_string = "transaction read")]
    TransactionRead,
    /// A commit in one group.
    #[strum(to_string = "one-group commit")]
    Commit,
    /// A commit across groups.
    #[strum(to_string = "cross-group commit")]
    CrossGroupCommit,
}

impl Request {
    /// All requests for one key: the write, and the reads from the strongest to the weakest.
    pub const ALL: [Self; 5] = [Self::Write, Self::Linearizable, Self::Bounded, Self::Session, Self::Eventual];

    pub(crate) fn exists_in(self, mode: Mode) -> bool {
        mode.is_strict()
            || !matches!(self, Self::Linearizable | Self::TransactionRead | Self::Commit | Self::CrossGroupCommit)
    }

    /// Returns the read at a level, or the write for `None`.
    #[must_use]
    pub fn at(level: Option<Level>) -> Self {
        match level {
            None => Self::Write,
            Some(Level::Linearizable) => Self::Linearizable,
            Some(Level::Bounded(_)) => Self::Bounded,
            Some(Level::Session) => Self::Session,
            Some(Level::Eventual | Level::Snapshot) => Self::Eventual,
        }
    }
}

/// A feature that clients use, and that only some modes have.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum UsedFeature {
    /// Transactions.
    Transactions,
    /// Reads at the level `linearizable`.
    #[strum(to_string = "linearizable reads")]
    LinearizableReads,
    /// Locks and leases.
    Locks,
    /// Watches.
    Watches,
    /// Conditional writes.
    Conditions,
    /// Increments in a keyspace that can also hold other values.
    Increments,
    /// Lookups of the outcome of a write.
    #[strum(to_string = "outcome lookups")]
    OutcomeLookups,
    /// Reads of snapshots.
    Snapshots,
    /// Appends to feeds.
    Appends,
}

impl UsedFeature {
    /// Whether a mode has the feature.
    #[must_use]
    pub fn exists_in(self, mode: Mode) -> bool {
        match self {
            Self::Transactions | Self::LinearizableReads | Self::Locks => mode.is_strict(),
            Self::Watches
            | Self::Conditions
            | Self::Increments
            | Self::OutcomeLookups
            | Self::Snapshots
            | Self::Appends => mode.is_ordered(),
        }
    }
}

/// Returns the median of values, each with its weight. `None` without values.
pub fn median(weighted: impl IntoIterator<Item = (f64, f64)>) -> Option<f64> {
    let mut weighted: Vec<_> = weighted.into_iter().collect();
    weighted.sort_by(|one, other| one.0.total_cmp(&other.0));

    let mut missing = weighted.iter().map(|(_, weight)| weight).sum::<f64>() / 2.0;
    for (value, weight) in weighted {
        missing -= weight;
        if missing <= 0.0 {
            return Some(value);
        }
    }
    None
}
