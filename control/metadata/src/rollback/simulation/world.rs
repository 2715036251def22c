//! The state of a simulation. Faults last until a **tick**, a step of the driver.

use super::history::History;
use super::{Feature, Property, Report, Situation};
use crate::rollback::Keys;
use crate::rollback::copy::StoreCopy;
use crate::state::MetadataState;
use crate::{GuardedMetadata, MetadataPeerService, Revision};
use fastrand::Rng;
use fulcrum_cluster::ClusterId;
use parking_lot::Mutex;
use std::fmt::Arguments;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The number of the router's machine. All other machines have the number of their node.
pub(super) const ROUTER: usize = 0;

/// The keys that the processes change. The first two are frozen during a rollback.
pub(super) const TRACKED: [&str; 3] =
    ["/fulcrum/sim/tokens", "/fulcrum/sim/map", "/fulcrum/sim/groups/1/configuration"];
/// Positions in [`TRACKED`].
pub(super) const TOKENS: usize = 0;
pub(super) const MAP: usize = 1;
pub(super) const GROUP: usize = 2;

pub(super) fn cluster() -> ClusterId {
    ClusterId::new("sim").unwrap()
}

/// The address of a node is its number.
pub(super) fn address_of(node: usize) -> String {
    node.to_string()
}

pub(super) type SharedWorld = Arc<Mutex<World>>;

pub(super) struct World {
    pub(super) rng: Rng,
    pub(super) report: Report,
    started: Instant,
    pub(super) tick: u32,
    /// Whether all messages arrive quickly.
    pub(super) is_calm: bool,
    pub(super) keys: Keys,
    pub(super) store: MetadataState,
    pub(super) store_down_until: u32,
    pub(super) read_only_until: u32,
    /// When the last write that was sent reaches the store.
    pub(super) last_arrival: Instant,
    /// Wakes the watches.
    pub(super) changed: Arc<Notify>,
    pub(super) machines: Vec<Machine>,
    pub(super) history: History,
    pub(super) episode: Episode,
}

#[derive(Default)]
pub(super) struct Machine {
    pub(super) process: Option<Process>,
    /// A node's canary and copy.
    pub(super) disk: Option<(u64, StoreCopy)>,
    pub(super) crashes: u32,
    /// Number of resets of the connection to the store. Each ends the open watches and calls.
    pub(super) resets: u32,
    pub(super) down_until: u32,
    /// Until this tick, the machine does not reach the store.
    pub(super) cut_until: u32,
    /// Until this tick, the machine does not reach other machines.
    pub(super) isolated_until: u32,
}

pub(super) struct Process {
    pub(super) handle: Handle,
    pub(super) guarded: GuardedMetadata,
    pub(super) service: Arc<MetadataPeerService>,
    pub(super) tasks: JoinSet<()>,
    /// Whether the process has finished its start.
    pub(super) is_serving: bool,
    pub(super) observed: Observations,
}

/// What has happened since all processes last followed the store.
#[derive(Default)]
pub(super) struct Episode {
    /// The tick at which the store returns from the last restore.
    pub(super) restored_at: Option<u32>,
    pub(super) needs_repair: bool,
    pub(super) was_marked: bool,
    pub(super) has_early_write: bool,
    /// Whether a process that had missed all changes since the snapshot could have followed the restored store.
    pub(super) has_unaware_process: bool,
    /// The node that the operator has declared lost.
    pub(super) lost_node: Option<usize>,
    /// The last value of the tokens that a majority has saved.
    pub(super) saved_tokens: usize,
    /// Whether a running node had missed that value at a restore. It can vouch for the restored store.
    pub(super) has_outdated_voucher: bool,
}

/// What the checks know about a process.
#[derive(Default)]
pub(super) struct Observations {
    /// The value of each key in its copy.
    pub(super) values: [usize; 3],
    /// The highest version of each key that its watcher has reported, and when that or the copy last changed.
    pub(super) reported: [(Revision, Duration); 3],
    /// The tick at which its watcher last reported a listing.
    pub(super) listed_at: Option<u32>,
    /// Whether its canary is higher than in the restored store. No early write can hide that evidence.
    pub(super) has_higher_canary: bool,
}

/// One process's access to the store, the network and its disk. It has no effect after the process has crashed.
#[derive(Clone)]
pub(super) struct Handle {
    pub(super) world: SharedWorld,
    pub(super) machine: usize,
    /// The machine's number of crashes when the process started.
    pub(super) crashes: u32,
}

impl World {
    pub(super) fn new(seed: u64, report: Report) -> Self {
        let nodes = if report.features.contains(&Feature::LargeCluster) { 7 } else { 3 };
        Self {
            rng: Rng::with_seed(seed),
            report,
            started: Instant::now(),
            tick: 0,
            is_calm: true,
            keys: Keys::of(&cluster()),
            store: MetadataState::new(),
            store_down_until: 0,
            read_only_until: 0,
            last_arrival: Instant::now(),
            changed: Arc::default(),
            machines: (0..=nodes).map(|_| Machine::default()).collect(),
            history: History::new(),
            episode: Episode::default(),
        }
    }

    pub(super) fn has(&self, feature: Feature) -> bool {
        self.report.features.contains(&feature)
    }

    pub(super) fn percent(&mut self, percent: u32) -> bool {
        self.rng.u32(..100) < percent
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    pub(super) fn trace(&mut self, line: Arguments) {
        if let Some(trace) = &mut self.report.trace {
            trace.push(format!("{:>6} {line}", self.started.elapsed().as_millis()));
        }
    }

    pub(super) fn note(&mut self, situation: Situation) {
        self.trace(format_args!("{situation:?}"));
        self.report.situations.insert(situation);
    }

    pub(super) fn fail(&mut self, property: Property, description: String) {
        self.trace(format_args!("violation of {property:?}: {description}"));
        self.report.failure.get_or_insert((property, description));
    }

    pub(super) fn is_marked(&self) -> bool {
        self.store.get(&self.keys.mark()).is_some()
    }

    pub(super) fn is_alive(&self, handle: &Handle) -> bool {
        self.machines[handle.machine].crashes == handle.crashes
    }

    /// Draws the time that a message takes. More than 2 s count as a loss.
    pub(super) fn latency(&mut self) -> Duration {
        let millis = match self.rng.u32(..100) {
            0..3 if !self.is_calm && self.has(Feature::LostMessages) => 2_001..3_000,
            3..9 if !self.is_calm && self.has(Feature::SlowMessages) => 5..900,
            _ => 1..5,
        };
        Duration::from_millis(self.rng.u64(millis))
    }
}
