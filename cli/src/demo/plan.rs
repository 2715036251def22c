//! Parameters of the demo: one keyspace per replication mode, and the consistency levels at which clients read it.

use fulcrum_client::KeyspaceSpec;
use fulcrum_types::{Level, Mode};
use std::time::Duration;

/// Deadline of a client's operation, including all retries.
pub(super) const DEADLINE: Duration = Duration::from_secs(1);
/// An operation that takes longer than this counts as downtime, even if it succeeds.
pub(super) const SLOW: Duration = Duration::from_millis(250);
/// Period after the crash for which availability is reported separately.
pub(super) const AFTERMATH: Duration = Duration::from_secs(5);
/// Staleness bound of reads at the `bounded` level.
pub(super) const BOUND: Duration = Duration::from_millis(500);

pub(super) const MODES: [Mode; 3] = [Mode::Sync, Mode::Async, Mode::Raft];

/// Returns the name of the keyspace with this mode.
pub(super) const fn keyspace_of(mode: Mode) -> &'static str {
    match mode {
        Mode::Sync => "demo-sync",
        Mode::Async => "demo-async",
        Mode::Raft => "demo-raft",
        Mode::Paxos => "demo-paxos",
        Mode::Leaderless => "demo-leaderless",
    }
}

/// Returns the settings of the keyspace with this mode.
pub(super) fn spec_of(mode: Mode) -> KeyspaceSpec {
    KeyspaceSpec {
        mode: Some(mode.name().to_owned()),
        replication_factor: Some(3),
        groups: Some(8),
        ..KeyspaceSpec::default()
    }
}

/// A row of the results table: clients of one keyspace that read at one level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Series {
    pub(super) mode: Mode,
    pub(super) level: Level,
}

/// Returns all rows of the results table. `raft` has only a linearizable row, because its weaker levels work as in
/// `sync`.
pub(super) fn all_series() -> Vec<Series> {
    let weaker = [Level::Bounded(BOUND), Level::Session, Level::Eventual];
    let of =
        |mode, levels: &[Level]| levels.iter().map(move |level| Series { mode, level: *level }).collect::<Vec<_>>();
    let mut all = of(Mode::Sync, &[Level::Linearizable]);
    all.extend(of(Mode::Sync, &weaker));
    all.extend(of(Mode::Async, &weaker));
    all.extend(of(Mode::Raft, &[Level::Linearizable]));
    all
}
