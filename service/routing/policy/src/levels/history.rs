//! What a router remembers of reads that accept several levels: their latencies, and the budgets for extra reads.
//!
//! Latencies are kept for each **path**: a group, a replica and a level. There are two kinds of extra reads. A
//! **hedge** asks a weaker level while a stronger one is overdue. A **probe** asks a slow path, to notice its recovery.
//!
//! Extra reads would worsen an overload, but they are needed after a fault. The history tells the two apart:
//!
//! | State | Sign | Extra reads |
//! | --- | --- | --- |
//! | slow path | responses arrive, but late | use the budgets |
//! | **silent** path | a read has failed, and no other got a response meanwhile | hedges and probes are free |
//! | **stalled** node | none of its groups has answered for 100 ms | hedges are free |

use fulcrum_types::{GroupId, Level, LoweredBy, Mono, NodeId};
use std::collections::HashMap;
use std::time::Duration;

/// One hedge per 40 reads, and up to 100 at once.
const HEDGES: ExtraReadBudget = ExtraReadBudget::new(40, 100);
/// One probe per 100 reads, and up to 10 at once.
const PROBES: ExtraReadBudget = ExtraReadBudget::new(100, 10);
/// Interval between probes that get no response.
const PROBE_EVERY: Duration = Duration::from_millis(100);
/// Interval between the probes of a slow path while the budget is empty. Rare reads would refill it too slowly.
const UNPAID_PROBE_EVERY: Duration = Duration::from_secs(1);
/// Interval between such probes of all paths together.
const UNPAID_PROBE_GAP: Duration = Duration::from_millis(250);
/// A node that answers none of its waiting reads for this long has stalled. An overloaded node keeps answering.
pub(super) const STALLED_AFTER: Duration = Duration::from_millis(100);
/// Older latencies are ignored.
const REMEMBERED_FOR: Duration = Duration::from_secs(30);
/// The history starts again at this size. Clients choose the staleness bounds, so the number of paths has no limit.
const PATHS_MAX: usize = 16_384;

/// The properties that determine the latency of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ReadPath {
    /// The group.
    pub group: GroupId,
    /// The replica that is asked first.
    pub node: NodeId,
    /// The level.
    pub level: Level,
    /// Whether the read is a scan or a large batch. Its latency says little about a get.
    pub is_bulk: bool,
}

impl ReadPath {
    /// The path that stands for all groups of the node.
    fn of_node(&self) -> Self {
        Self { group: GroupId::ZERO, ..*self }
    }
}

/// A token bucket that reads fill. Amounts count reads, and the balance can be negative.
#[derive(Debug)]
struct ExtraReadBudget {
    price: i64,
    capacity: i64,
    balance: i64,
}

impl ExtraReadBudget {
    /// Allows one extra read per `price` reads, and `burst` of them at once.
    const fn new(price: i64, burst: i64) -> Self {
        Self { price, capacity: price * burst, balance: price * burst }
    }

    fn count_read(&mut self) {
        self.balance = self.capacity.min(self.balance + 1);
    }

    fn has_room(&self) -> bool {
        self.balance >= self.price
    }

    fn charge(&mut self, extra_reads: u32) {
        self.balance -= self.price * i64::from(extra_reads);
    }
}

/// The recent reads on one path.
#[derive(Debug, Default)]
struct PathRecord {
    /// The last two latencies, newest first. Overlapping reads count once, so that one stall cannot fill both.
    latencies: [Duration; 2],
    measured_at: Mono,
    responded_at: Mono,
    probed_at: Mono,
    /// Whether the path has a fault: its reads get no response at all.
    is_silent: bool,
    /// When the last silence ended.
    recovered_at: Mono,
    /// Why the path is slow.
    reason: Option<LoweredBy>,
}

impl PathRecord {
    /// Records a latency. A read that overlaps the previous measurement can only lower it.
    fn measure(&mut self, now: Mono, sent_at: Mono, latency: Duration) {
        if sent_at >= self.measured_at {
            self.latencies = [latency, self.latencies[0]];
            self.measured_at = now;
        } else {
            self.latencies[0] = self.latencies[0].min(latency);
        }
    }
}

/// What the paths to one node have in common at one level. A fault of the node hits all its groups at once.
#[derive(Clone, Copy, Debug, Default)]
struct NodeRecord {
    responded_at: Mono,
    stall_ended_at: Mono,
    /// When a probe last arrived in time.
    recovered_at: Mono,
}

/// The state that all [`LevelChoice`](super::LevelChoice)s of a router share.
#[derive(Debug)]
pub struct ReadHistory {
    paths: HashMap<ReadPath, PathRecord>,
    /// The keys are those of [`ReadPath::of_node`].
    nodes: HashMap<ReadPath, NodeRecord>,
    hedges: ExtraReadBudget,
    probes: ExtraReadBudget,
    /// When the last probe was sent although the budget was empty.
    unpaid_probe_at: Mono,
}

impl Default for ReadHistory {
    fn default() -> Self {
        Self { paths: HashMap::new(), nodes: HashMap::new(), hedges: HEDGES, probes: PROBES, unpaid_probe_at: Mono(0) }
    }
}

impl ReadHistory {
    /// Returns the shorter of the last two latencies. Returns zero if they are unknown or outdated, so that reads try
    /// the path again.
    pub(super) fn latency(&self, now: Mono, path: &ReadPath) -> Duration {
        let Some(record) = self.paths.get(path) else { return Duration::ZERO };
        let is_forgotten = now.since(record.measured_at) >= REMEMBERED_FOR;
        let has_recovered = !record.is_silent && record.measured_at < self.node(path).recovered_at;
        if is_forgotten || has_recovered {
            return Duration::ZERO;
        }
        record.latencies[0].min(record.latencies[1])
    }

    /// Returns why a path is slow.
    pub(super) fn reason(&self, path: &ReadPath) -> LoweredBy {
        self.paths.get(path).and_then(|record| record.reason).unwrap_or(LoweredBy::Silence)
    }

    /// Refills the budgets by one read.
    pub(super) fn count_read(&mut self) {
        self.hedges.count_read();
        self.probes.count_read();
    }

    pub(super) fn may_hedge(&self) -> bool {
        self.hedges.has_room()
    }

    /// Returns whether the node of a read that was due at `due` has stalled. A bulk read can take that long anyway.
    pub(super) fn is_stalled(&self, now: Mono, path: &ReadPath, due: Mono) -> bool {
        !path.is_bulk && now >= due.max(self.node(path).responded_at) + STALLED_AFTER
    }

    /// Records that the node has answered a read that was due at `due`.
    pub(super) fn record_node_response(&mut self, now: Mono, path: &ReadPath, due: Mono) {
        let was_stalled = self.is_stalled(now, path, due);
        let node = self.nodes.entry(path.of_node()).or_default();
        node.responded_at = now;
        if was_stalled {
            node.stall_ended_at = now;
        }
    }

    /// Forgets the latencies of the node's other groups, because a probe for each would exceed the budget.
    pub(super) fn record_timely_probe(&mut self, now: Mono, path: &ReadPath) {
        self.nodes.entry(path.of_node()).or_default().recovered_at = now;
    }

    /// Charges the hedges of a read whose overdue `path` has responded after all. Hedges against a silent or stalled
    /// replica are free, so that the budget cannot run out at the moment of a fault.
    pub(super) fn charge_hedges(&mut self, path: &ReadPath, sent_at: Mono, hedges: u32) {
        let was_silent = self.paths.get(path).is_some_and(|record| sent_at < record.recovered_at);
        if !was_silent && sent_at >= self.node(path).stall_ended_at {
            self.hedges.charge(hedges);
        }
    }

    /// Returns whether a read may probe a slow path. If so, records the probe and charges the budget. `all_are_slow`
    /// suggests an overload, so it forbids probes beyond the budget.
    pub(super) fn try_start_probe(&mut self, now: Mono, path: &ReadPath, all_are_slow: bool) -> bool {
        let Some(record) = self.paths.get_mut(path) else {
            return false;
        };
        let waited = now.since(record.probed_at);
        let is_last_probe_unanswered = record.responded_at <= record.probed_at;
        if is_last_probe_unanswered && waited < PROBE_EVERY {
            return false;
        }

        // Probes of a silent path are free. All others need the budget, or must be rare.
        if !record.is_silent {
            let is_rare = waited >= UNPAID_PROBE_EVERY && now.since(self.unpaid_probe_at) >= UNPAID_PROBE_GAP;
            if self.probes.has_room() {
                self.probes.charge(1);
            } else if is_rare && !all_are_slow {
                self.unpaid_probe_at = now;
            } else {
                return false;
            }
        }

        record.probed_at = now;
        true
    }

    pub(super) fn record_response(&mut self, now: Mono, path: ReadPath, sent_at: Mono, reason: LoweredBy) {
        let record = self.record_or_create(path);
        if record.is_silent {
            // The reads that have waited for the end of the fault say nothing about later ones.
            *record = PathRecord { measured_at: now, recovered_at: now, ..PathRecord::default() };
        }
        record.measure(now, sent_at, now.since(sent_at));
        record.responded_at = now;
        record.reason = Some(reason);
    }

    /// Records a read that has missed `target`. Its latency is unknown, so it never shortens the known one.
    pub(super) fn record_late(
        &mut self,
        now: Mono,
        path: ReadPath,
        sent_at: Mono,
        target: Duration,
        reason: LoweredBy,
    ) {
        let record = self.record_or_create(path);
        record.measure(now, sent_at, target.max(record.latencies[0]));
        record.reason = Some(reason);
    }

    /// Records a read that got no response. If no other read got one either, the path has a fault.
    pub(super) fn record_silence(&mut self, path: &ReadPath, sent_at: Mono) {
        if let Some(record) = self.paths.get_mut(path)
            && record.responded_at <= sent_at
        {
            record.is_silent = true;
        }
    }

    fn node(&self, path: &ReadPath) -> NodeRecord {
        self.nodes.get(&path.of_node()).copied().unwrap_or_default()
    }

    /// Returns the record of a path. Clears the whole history first if it is full.
    fn record_or_create(&mut self, path: ReadPath) -> &mut PathRecord {
        if self.paths.len() >= PATHS_MAX {
            self.paths.clear();
            self.nodes.clear();
        }
        self.paths.entry(path).or_default()
    }
}
