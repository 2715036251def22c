//! The model of the latencies of one healthy group. A replica is an index into the group's layout.

use crate::observations::{Access, Clients, Disk, Layout, Observations, Request};
use fulcrum_cluster::KeyspaceOptions;
use fulcrum_types::{Conflicts, Fsync, Mode};

/// A router tries a local read if a backup is this much nearer than the primary, and at most half as far.
const LOCAL_GAIN_MIN_MS: f64 = 5.0;
/// The time after which a commit notice leaves the primary.
const COMMIT_NOTICE_MS: f64 = 3.0;
/// A disk is slow if it takes this much longer than a majority: the default of `shard_node.slow_replicas`.
const SLOW_DISK_MS: f64 = 100.0;
/// The median time since a `leaderless` replica began its last regular repair.
const REPAIR_AGE_MS: f64 = 500.0;
/// The bound that the model assumes for clients without `bounded` reads.
const DEFAULT_BOUND_MS: f64 = 500.0;

impl Disk {
    /// The median time until a write is durable. A write that finds an fsync running waits for the rest of it.
    fn durable_ms(self) -> f64 {
        let waited_share = 1.0 - 0.5 / self.utilization.clamp(0.5, 1.0);
        self.fsync_ms * (1.0 + waited_share)
    }
}

/// The groups with one layout, under the options of one choice.
pub(crate) struct GroupModel<'a> {
    pub(crate) observed: &'a Observations,
    pub(crate) options: &'a KeyspaceOptions,
    pub(crate) layout: Layout,
    /// The number of these groups.
    pub(crate) weight: f64,
}

impl<'a> GroupModel<'a> {
    /// Models `groups` groups with this present layout, after their primaries have moved to the zone in `options`.
    pub(crate) fn new(observed: &'a Observations, options: &'a KeyspaceOptions, layout: &Layout, groups: u32) -> Self {
        let layout = layout.with_primary_in(options.primary_zone.as_deref());
        Self { observed, options, layout, weight: f64::from(groups) }
    }

    /// The median latency of a router's call, if no key is dirty.
    pub(crate) fn latency(&self, clients: &Clients, access: Access) -> f64 {
        let server = self.server(clients, access);
        let waited = match access {
            Access::Write => self.commit(server),
            // A primary has a lease, so no read of an ordered group waits for another replica.
            _ if self.options.mode.is_ordered() => 0.0,
            Access::Bounded => self.leaderless_proof(clients, server),
            Access::Eventual => 0.0,
            Access::Linearizable | Access::Local | Access::NewSession | Access::Session => {
                self.quorum_round_trip(server, self.options.read_quorum as usize)
            }
        };
        self.distance(clients, server) + waited
    }

    /// The backup that serves the local reads of these clients.
    pub(crate) fn local_backup(&self, clients: &Clients) -> Option<usize> {
        let in_sync = self.in_sync();
        let by_distance = self.replicas_by(|replica| self.distance(clients, replica));
        let nearest = by_distance.into_iter().find(|replica| in_sync.contains(replica))?;
        let distance = self.distance(clients, nearest);
        let gain = self.distance(clients, self.primary()) - distance;
        (self.options.mode == Mode::Sync && gain >= LOCAL_GAIN_MIN_MS.max(distance)).then_some(nearest)
    }

    /// The time between the arrival of an entry at a backup and that of its commit notice.
    pub(crate) fn unapplied_ms(&self) -> f64 {
        self.commit(self.primary()) + COMMIT_NOTICE_MS
    }

    /// The time from the router's acknowledgement of a write until `replica` serves it, which needs no fsync there.
    pub(crate) fn visibility(&self, clients: &Clients, replica: usize) -> f64 {
        let server = self.server(clients, Access::Write);
        if replica == server {
            return 0.0;
        }

        let commit = self.commit(server);
        let notice = if self.options.mode.is_ordered() { commit + COMMIT_NOTICE_MS } else { 0.0 };
        let visible = self.round_trip(server, replica) / 2.0 + notice;
        let acknowledged = commit + self.distance(clients, server) / 2.0;
        (visible - acknowledged).max(0.0)
    }

    /// The number of replicas that a write waits for.
    pub(crate) fn copies(&self) -> usize {
        match self.options.mode {
            Mode::Sync => self.in_sync().len(),
            Mode::Raft | Mode::Paxos => self.majority(),
            Mode::Async => 1,
            Mode::Leaderless => self.options.write_quorum as usize,
        }
    }

    pub(crate) fn majority(&self) -> usize {
        self.layout.0.len() / 2 + 1
    }

    /// The primary. One with a slow disk hands over to the backup with the fastest disk.
    pub(crate) fn primary(&self) -> usize {
        if self.is_slow(0) { self.replicas_by(|replica| self.disk(replica))[0] } else { 0 }
    }

    /// The replica that answers a request.
    fn server(&self, clients: &Clients, access: Access) -> usize {
        let nearest = self.replicas_by(|replica| self.distance(clients, replica))[0];
        if !self.options.mode.is_ordered() {
            return nearest;
        }

        let primary = self.primary();
        let provable = self.round_trip(primary, nearest) + 2e3 * self.options.timing.heartbeat.as_secs_f64();
        match access {
            // `session` replaces `linearizable` as the default level.
            Access::Linearizable | Access::Local if !self.options.mode.is_strict() => nearest,
            Access::Write | Access::Linearizable | Access::NewSession => primary,
            Access::Local => self.local_backup(clients).unwrap_or(primary),
            Access::Bounded if clients.bound_ms.unwrap_or(DEFAULT_BOUND_MS) < provable => primary,
            Access::Bounded | Access::Session | Access::Eventual => nearest,
        }
    }

    /// The time that `server` needs to commit a write. It sends the write to its peers before its own fsync.
    fn commit(&self, server: usize) -> f64 {
        let stored = |replica| self.round_trip(server, replica) + self.disk(replica);
        let quorum = self.nth_shortest(self.copies(), stored);
        match self.options.mode {
            Mode::Sync => self.in_sync().into_iter().map(stored).fold(0.0, f64::max),
            // Without siblings, a replica first asks its peers whether the write is a retry.
            Mode::Leaderless if self.options.conflicts != Conflicts::Siblings => {
                self.quorum_round_trip(server, self.copies()) + quorum
            }
            Mode::Leaderless => quorum,
            // A primary also waits for its own disk.
            Mode::Raft | Mode::Paxos | Mode::Async => quorum.max(stored(server)),
        }
    }

    /// The time that a `leaderless` replica needs to prove a bound. If its last repair is too old, it reads from
    /// N - W + 1 replicas and begins a repair, from which the next reads profit.
    fn leaderless_proof(&self, clients: &Clients, server: usize) -> f64 {
        let round_trip = self.quorum_round_trip(server, self.layout.0.len().saturating_sub(self.copies()) + 1);
        let between_reads = 1e3 * f64::from(self.options.groups) / clients.per_second(Request::Bounded);
        let provable = round_trip + REPAIR_AGE_MS.min(round_trip + between_reads);
        if clients.bound_ms.unwrap_or(DEFAULT_BOUND_MS) < provable { round_trip } else { 0.0 }
    }

    /// The in-sync set of `sync`. A slow disk leaves it, unless `min_in_sync` needs it.
    fn in_sync(&self) -> Vec<usize> {
        let mut replicas = self.replicas_by(|replica| self.disk(replica));
        let fast = replicas.iter().filter(|replica| !self.is_slow(**replica)).count();
        replicas.truncate(fast.max(self.options.min_in_sync as usize));
        replicas
    }

    fn is_slow(&self, replica: usize) -> bool {
        self.disk(replica) > self.nth_shortest(self.majority(), |other| self.disk(other)) + SLOW_DISK_MS
    }

    fn quorum_round_trip(&self, server: usize, quorum: usize) -> f64 {
        self.nth_shortest(quorum, |replica| self.round_trip(server, replica))
    }

    /// The time in which the fastest `count` replicas finish.
    fn nth_shortest(&self, count: usize, time: impl Fn(usize) -> f64) -> f64 {
        self.replicas_by(&time).into_iter().take(count).map(time).fold(0.0, f64::max)
    }

    /// All replicas, in ascending order of a time.
    fn replicas_by(&self, time: impl Fn(usize) -> f64) -> Vec<usize> {
        let mut replicas: Vec<_> = (0..self.layout.0.len()).collect();
        replicas.sort_by(|one, other| time(*one).total_cmp(&time(*other)));
        replicas
    }

    fn disk(&self, replica: usize) -> f64 {
        if self.options.fsync == Fsync::Always {
            self.observed.disks[&self.layout.0[replica]].durable_ms()
        } else {
            0.0
        }
    }

    fn distance(&self, clients: &Clients, replica: usize) -> f64 {
        clients.round_trips_ms[&self.layout.0[replica]]
    }

    fn round_trip(&self, from: usize, to: usize) -> f64 {
        if from == to {
            return 0.0;
        }
        // Only a round trip within one zone can be unknown here.
        self.observed.round_trip(&self.layout.0[from], &self.layout.0[to]).unwrap_or(0.0)
    }
}
