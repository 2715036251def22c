//! The state of this thread's simulation, and its clock.

use crate::disks::Disk;
use crate::host::{Host, HostState};
use crate::network::Network;
use crate::scheduler::SimulatedThread;
use fulcrum_types::{Mono, Now};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// The monotonic clock at the start. A real machine has also run for a while.
pub(crate) const UPTIME_MS: u64 = 3_600_000;
/// The wall clock at the start: 2027-01-01, 00:00 UTC.
pub(crate) const EPOCH_MS: u64 = 1_798_761_600_000;

thread_local! {
    static WORLD: RefCell<Option<World>> = const { RefCell::new(None) };
    static NOW_MS: Cell<u64> = const { Cell::new(0) };
    /// Number of readings of the clock in this step.
    static READINGS: Cell<u64> = const { Cell::new(0) };
}

#[derive(Default)]
pub(crate) struct World {
    pub(crate) hosts: Vec<HostState>,
    /// The host whose thread runs.
    pub(crate) current: Host,
    /// The threads that the scheduler has not taken over yet.
    pub(crate) started: Vec<SimulatedThread<'static>>,
    pub(crate) network: Network,
    /// By data directory.
    pub(crate) disks: BTreeMap<PathBuf, Disk>,
}

pub(crate) fn create() {
    WORLD.set(Some(World::default()));
}

/// Gives access to the world. `work` must neither run nor drop the code under test, which may need the world too.
pub(crate) fn with<T>(work: impl FnOnce(&mut World) -> T) -> T {
    WORLD.with_borrow_mut(|world| work(world.as_mut().expect("this thread runs no simulation")))
}

/// Returns the simulated time since the start.
#[must_use]
pub fn elapsed() -> Duration {
    Duration::from_millis(now_ms())
}

pub(crate) fn now_ms() -> u64 {
    NOW_MS.get()
}

pub(crate) fn advance() {
    NOW_MS.set(now_ms() + 1);
    READINGS.set(0);
}

/// Reads the clocks that all hosts share. Each reading adds 1 ns, so that a history shows the order within a step.
pub(crate) fn read_clock() -> Now {
    let nanos = READINGS.replace(READINGS.get() + 1).min(999_999);
    Now { mono: Mono((UPTIME_MS + now_ms()) * 1_000_000 + nanos), wall_ms: EPOCH_MS + now_ms() }
}
