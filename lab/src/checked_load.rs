//! The checked load: clients that record every response, and the checks of these records. `fulcrum demo`, the chaos
//! tool, the simulated cluster and the end-to-end tests combine its parts.
//!
//! - [`traffic`] reads and writes shared keys. Each of its clients records a history with a [`RecordingClient`].
//! - [`leaderless`] replaces siblings and increments counters.
//! - [`bank`] moves money in transactions.
//! - [`whole_reads`] sends batches and scans beside transactions.
//! - [`mirrors`] reads a prefix from memory, beside its writers.
//! - [`health`] waits until the cluster is ready for the load, or has recovered from its faults.
//! - [`judge`] compares the records with the guarantees.
//!
//! All times are nanoseconds on the monotonic clock of [`now`].

pub mod bank;
mod client;
pub mod health;
pub mod judge;
pub mod leaderless;
pub mod mirrors;
pub mod traffic;
pub mod whole_reads;

pub(crate) use client::outcome_of_failure;
pub use client::{ClientRecords, OperationKind, PlacedKey, RecordingClient, Sample};

use crate::ycsb::random_stream;
use fastrand::Rng;
use fulcrum_client::{Error, KeyspaceSpec};
use fulcrum_os::clock::{Clock, SystemClock};
use fulcrum_types::{ClientId, Mode};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Deadline of a read or write, including all retries.
pub const DEADLINE: Duration = Duration::from_secs(1);
/// Staleness bound of reads at the `bounded` level.
pub const BOUND: Duration = Duration::from_millis(500);

/// Returns the current time on the clock that all clients share.
#[must_use]
pub fn now() -> u64 {
    SystemClock.now().mono.0
}

/// Converts a duration to nanoseconds.
#[must_use]
pub fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// Returns the duration from `from` to `to`. It is zero if `to` is earlier.
#[must_use]
pub fn between(from: u64, to: u64) -> Duration {
    Duration::from_nanos(to.saturating_sub(from))
}

/// Sleeps until the time `at`.
pub async fn sleep_until(at: u64) {
    tokio::time::sleep(between(now(), at)).await;
}

/// Sleeps for a random time between 0.5 and 1.5 times `mean`, so that clients do not run in lockstep.
pub async fn sleep_about(mean: Duration, rng: &mut Rng) {
    tokio::time::sleep(mean.mul_f64(0.5 + rng.f64())).await;
}

/// Returns the options of a keyspace with this mode, number of groups and replication factor.
#[must_use]
pub fn spec(mode: Mode, groups: u32, replicas: u32) -> KeyspaceSpec {
    KeyspaceSpec {
        mode: Some(mode.name().to_owned()),
        replication_factor: Some(replicas),
        groups: Some(groups),
        ..KeyspaceSpec::default()
    }
}

/// State that all clients of a load share.
#[derive(Default)]
pub struct LoadContext {
    seed: u64,
    began: u64,
    is_over: AtomicBool,
    /// Number of sessions that the clients have started.
    sessions: AtomicU64,
    finished_operations: AtomicU64,
}

impl LoadContext {
    /// Creates the state of a load with this seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self { seed, began: now(), ..Self::default() }
    }

    /// Returns the random numbers of the client with this number.
    #[must_use]
    pub fn rng(&self, client: u64) -> Rng {
        random_stream(self.seed, client)
    }

    /// Number of finished reads and writes of all [`RecordingClient`]s, including failed ones.
    #[must_use]
    pub fn finished_operations(&self) -> u64 {
        self.finished_operations.load(Ordering::SeqCst)
    }

    /// Returns the id under which the history records a new session. The first id is 1.
    fn next_session_id(&self) -> ClientId {
        ClientId(self.sessions.fetch_add(1, Ordering::SeqCst) + 1)
    }

    /// Tells the clients to stop after their current request.
    pub fn stop(&self) {
        self.is_over.store(true, Ordering::SeqCst);
    }

    /// Whether the clients should stop.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.is_over.load(Ordering::SeqCst)
    }
}

/// Counts of failed requests. A lost response counts even if a lookup finds the outcome later.
#[derive(Clone, Debug, Default)]
pub struct Failures {
    /// Number of failures by error code.
    pub by_code: BTreeMap<&'static str, u64>,
    /// The first error message of each code.
    pub examples: BTreeMap<&'static str, String>,
}

impl Failures {
    /// Records that `request` has failed.
    pub fn note(&mut self, request: impl Display, error: &Error) {
        *self.by_code.entry(error.code()).or_default() += 1;
        self.examples.entry(error.code()).or_insert_with(|| format!("{request}: {error}"));
    }

    /// Merges the failures of another client.
    pub fn join(&mut self, other: Failures) {
        for (code, example) in other.examples {
            self.examples.entry(code).or_insert(example);
        }
        for (code, number) in other.by_code {
            *self.by_code.entry(code).or_default() += number;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::{RequestError, TransactionId};

    #[test]
    fn failures_are_counted_by_error_code() {
        let locked = RequestError::Locked { by: TransactionId::default() };
        let mut records = Failures::default();
        records.note("bank transaction", &Error::Request(locked.clone()));
        records.note("bank transaction", &Error::GaveUp { attempts: 9, last: locked });
        let mut other = Failures::default();
        other.note("list transaction", &Error::Unreachable { reason: "refused".to_owned() });
        records.join(other);
        assert_eq!(records.by_code, BTreeMap::from([("LOCKED", 2), ("UNREACHABLE", 1)]));
        assert!(records.examples["UNREACHABLE"].starts_with("list transaction: "));
    }
}
