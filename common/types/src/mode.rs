//! Replication modes, durability settings and consistency levels.

use crate::InvalidInput;
use crate::codec::millis;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// Replication mode of a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[derive(strum::IntoStaticStr, strum::Display, strum::EnumString)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case", parse_err_ty = InvalidInput, parse_err_fn = unknown_mode)]
pub enum Mode {
    /// A write is acknowledged when it is durable on every in-sync replica. Linearizable.
    Sync,
    /// A write is acknowledged when it is durable on the primary. A failover can lose the unreplicated tail of the log.
    /// A loss certificate records every lost write.
    Async,
    /// A write is acknowledged when it is durable on a majority of the voters. Linearizable. The group elects its
    /// primary itself, so a failover does not need the metadata store.
    Raft,
    /// As [`Mode::Raft`], but any voter that reaches a majority can become primary, even if it lacks entries.
    Paxos,
    /// Every replica accepts reads and writes. A write is acknowledged when it is durable on `write_quorum` replicas.
    /// The keyspace option `conflicts` decides what happens to concurrent writes.
    Leaderless,
}

/// What a `leaderless` keyspace does with concurrent writes of one key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[derive(strum::IntoStaticStr, strum::Display, strum::EnumString)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case", parse_err_ty = InvalidInput, parse_err_fn = unknown_conflicts)]
pub enum Conflicts {
    /// Keeps all of them as siblings, until a write with their causal context replaces them.
    #[default]
    Siblings,
    /// Keeps the write with the highest wall clock reading, and drops the others.
    LastWriterWins,
    /// Each value is a counter. Concurrent increments add up.
    Counter,
}

/// A part of the API that only some modes have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "lowercase")]
pub enum Feature {
    /// Conditional writes. They need an order of writes.
    Conditions,
    /// Watches. They follow a log.
    Watches,
    /// `GetOutcome`. It needs the stored outcomes of a log.
    #[strum(to_string = "outcome lookups")]
    OutcomeLookups,
    /// Writes with a causal context.
    #[strum(to_string = "causal contexts")]
    CausalContexts,
    /// Requests with their own `read_quorum` or `write_quorum`.
    Quorums,
    /// Increments with a time to live. Without an order of writes, no single increment creates a counter.
    #[strum(to_string = "increments with a time to live")]
    ExpiringCounters,
    /// Renewals of an expiry. A lease needs a mode in which no failover loses a write.
    #[strum(to_string = "leases or locks")]
    Renewals,
    /// Snapshots. Their cut is a position in a log.
    Snapshots,
    /// Puts that keep the key's expiry. Without an order of writes, the accepting replica can lack the current value.
    #[strum(to_string = "puts that keep the expiry")]
    KeptExpiries,
    /// Appends. Their numbers follow the order of a log.
    Appends,
}

/// When replicas flush acknowledged writes to disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[derive(strum::IntoStaticStr, strum::Display, strum::EnumString)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case", parse_err_ty = InvalidInput, parse_err_fn = unknown_fsync)]
pub enum Fsync {
    /// Before the acknowledgement.
    #[default]
    Always,
    /// About once per second. A power failure can lose acknowledged writes. Receipts never state that a write is
    /// durable.
    Interval,
    /// Whenever the operating system flushes its page cache. Receipts never state that a write is durable.
    Never,
}

/// Consistency level of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[derive(strum::IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Level {
    /// Sees every write that was acknowledged before the read began. The primary serves it,
    /// or a `sync` backup with a read lease.
    Linearizable,
    /// Returns data that is at most this stale. Any replica that can prove the staleness bound may serve the read.
    Bounded(#[serde(serialize_with = "millis::serialize", deserialize_with = "millis::positive")] Duration),
    /// Returns data at least as new as the positions in the session token.
    Session,
    /// The current state of the nearest replica. The receipt still contains the staleness bound.
    Eventual,
    /// The state of a snapshot: each write that was acknowledged before it began, and only whole transactions. In
    /// `async`, it lacks the writes that a failover has lost. Receipts state this level, but a read cannot request it.
    Snapshot,
}

impl Level {
    /// The level's name without its parameter, for metrics and messages.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Level::Bounded(d) => write!(f, "bounded:{}ms", d.as_millis()),
            other => f.write_str(other.name()),
        }
    }
}

impl FromStr for Level {
    type Err = InvalidInput;

    /// Parses a level that a read can request. A bound can also have another unit, as in `bounded:2s`.
    fn from_str(s: &str) -> Result<Self, InvalidInput> {
        match s {
            "linearizable" => return Ok(Level::Linearizable),
            "session" => return Ok(Level::Session),
            "eventual" => return Ok(Level::Eventual),
            _ => {}
        }
        let time = s.strip_prefix("bounded:");
        if time.is_some_and(|time| time.parse::<u64>().is_ok()) {
            return Err(InvalidInput(format!("the unit is missing in '{s}'; use {s}ms or {s}s")));
        }
        time.and_then(parse_bound).map(Level::Bounded).ok_or_else(|| {
            InvalidInput(format!("unknown level '{s}'; use linearizable, bounded:500ms, session or eventual"))
        })
    }
}

/// Parses a staleness bound. It must be whole milliseconds, because the API and `Display` have no smaller unit.
fn parse_bound(text: &str) -> Option<Duration> {
    // The library would read `5M` as five months.
    let time = humantime::parse_duration(&text.to_ascii_lowercase()).ok()?;
    time.subsec_nanos().is_multiple_of(1_000_000).then_some(time)
}

impl Mode {
    /// The mode's name in configuration, API and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Whether a primary orders the writes of a group in a log.
    #[must_use]
    pub const fn is_ordered(self) -> bool {
        !matches!(self, Mode::Leaderless)
    }

    /// Whether the mode offers linearizable reads and transactions.
    #[must_use]
    pub const fn is_strict(self) -> bool {
        matches!(self, Mode::Sync | Mode::Raft | Mode::Paxos)
    }

    /// Whether the group elects its primary and changes its members by votes, without the metadata store.
    #[must_use]
    pub const fn is_voting(self) -> bool {
        matches!(self, Mode::Raft | Mode::Paxos)
    }

    /// Whether a group can change from this mode to `next` in one step.
    #[must_use]
    pub const fn can_change_to(self, next: Mode) -> bool {
        match self {
            Mode::Leaderless => !next.is_ordered(),
            _ if !next.is_ordered() => false,
            Mode::Async => !next.is_voting(),
            Mode::Sync => true,
            Mode::Raft | Mode::Paxos => next.is_voting() || matches!(next, Mode::Sync),
        }
    }

    /// The consistency level stated in the receipt of a write.
    #[must_use]
    pub const fn level_of_writes(self) -> Level {
        if self.is_strict() { Level::Linearizable } else { Level::Eventual }
    }

    /// Whether a failover can lose acknowledged writes. A `leaderless` group has no failovers.
    #[must_use]
    pub const fn may_lose_writes(self) -> bool {
        matches!(self, Mode::Async)
    }
}

fn unknown_mode(text: &str) -> InvalidInput {
    InvalidInput(format!("unknown mode '{text}'; use sync, async, raft, paxos or leaderless"))
}

impl Conflicts {
    /// The setting's name in configuration and API.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

fn unknown_conflicts(text: &str) -> InvalidInput {
    InvalidInput(format!("unknown conflicts '{text}'; use siblings, last_writer_wins or counter"))
}

impl Feature {
    /// All features.
    pub const ALL: &[Self] = <Self as strum::VariantArray>::VARIANTS;

    /// The feature's name in errors.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Whether only ordered modes have the feature. Otherwise only `leaderless` has it.
    #[must_use]
    pub const fn needs_order(self) -> bool {
        !matches!(self, Feature::CausalContexts | Feature::Quorums)
    }
}

impl Fsync {
    /// The setting's name in configuration, API and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

fn unknown_fsync(text: &str) -> InvalidInput {
    InvalidInput(format!("unknown fsync '{text}'; use always, interval or never"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_survive_a_round_trip() {
        let bounded = Level::Bounded(Duration::from_millis(250));
        for level in [Level::Linearizable, bounded, Level::Session, Level::Eventual] {
            assert_eq!(level.to_string().parse(), Ok(level));
        }
        assert_eq!(bounded.to_string(), "bounded:250ms");
        assert_eq!("bounded:2s".parse(), Ok(Level::Bounded(Duration::from_secs(2))));
        for bad in ["", "strong", "bounded", "bounded:", "bounded(5ms)", "bounded:-1ms", "bounded:500us"] {
            assert!(bad.parse::<Level>().is_err(), "{bad}");
        }
        assert!("bounded:5".parse::<Level>().unwrap_err().0.starts_with("the unit is missing"));
    }
}
