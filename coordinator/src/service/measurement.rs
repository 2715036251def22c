//! Records the reads and commits of transactions. Each is a request in all its keyspaces. Together they are one call,
//! in the transaction's first keyspace.

use fulcrum_api::wire::v1::CallHistory;
use fulcrum_cluster::{ClusterMap, Keyspace};
use fulcrum_server::auth::Caller;
use fulcrum_server::metrics::{
    CallMetrics, CallOutcome, CallProgress, CallSample, CallStep, RequestMetrics, RequestSample,
};
use fulcrum_types::{CommitRequest, ErrorAction, GroupId, Level, Locking, NamedKey, RequestError, TransactionRead};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The role of a request in its transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Read,
    /// It completes a read-only transaction, which then needs no commit.
    ConsistentRead,
    Commit,
}

impl Step {
    /// The labels `level` and `operation` of the request.
    fn labels(self) -> (&'static str, &'static str) {
        match self {
            Step::Read | Step::ConsistentRead => (Level::Linearizable.name(), "transaction_read"),
            Step::Commit => ("transaction", "commit"),
        }
    }
}

/// A read or commit in flight.
pub(super) struct Measurement<'a> {
    step: Step,
    arrived: Instant,
    history: Option<&'a CallHistory>,
    /// The keyspace that the history names. A tenant must not change the figures of another one.
    first_keyspace: Option<Arc<Keyspace>>,
    /// The keyspaces of the request that exist.
    keyspaces: Vec<Arc<Keyspace>>,
    groups: Vec<GroupId>,
    has_writes: bool,
}

impl<'a> Measurement<'a> {
    pub(super) fn of_read(
        map: &ClusterMap,
        read: &TransactionRead,
        caller: &Caller,
        history: Option<&'a CallHistory>,
    ) -> Self {
        let step = if read.consistent { Step::ConsistentRead } else { Step::Read };
        let mut measurement = Self::begin(map, step, caller, history);

        // A release reads nothing, and succeeds even if its groups are unavailable.
        if read.locking != Locking::Release {
            for key in &read.keys {
                measurement.add(map, &key.keyspace, Some(&key.what));
            }
            for range in &read.ranges {
                // Only a range within one partition key counts for a group.
                let keys = range.what.range();
                let slot = map.keyspace_by_name(&range.keyspace).and_then(|keyspace| keyspace.slot_of_range(&keys));
                measurement.add(map, &range.keyspace, slot.map(|_| &keys.start[..]));
            }
        }
        measurement
    }

    pub(super) fn of_commit(
        map: &ClusterMap,
        commit: &CommitRequest,
        caller: &Caller,
        history: Option<&'a CallHistory>,
    ) -> Self {
        let mut measurement = Self::begin(map, Step::Commit, caller, history);
        measurement.has_writes = !commit.writes.is_empty();
        for write in &commit.writes {
            measurement.add(map, &write.keyspace, Some(&write.what.key));
        }
        for read in &commit.reads {
            measurement.add(map, &read.keyspace, Some(&read.what.key));
        }
        for condition in &commit.conditions {
            measurement.add(map, &condition.keyspace, Some(&condition.what.key));
        }

        // A range check is still encoded here, so its group is unknown.
        for range in &commit.ranges {
            measurement.add(map, &range.keyspace, None);
        }
        measurement
    }

    /// Measures the lookup after a commit with an unknown outcome. Record it only if the transaction has committed.
    pub(super) fn of_lookup(map: &ClusterMap, home: &NamedKey, caller: &Caller, history: &'a CallHistory) -> Self {
        let mut measurement = Self::begin(map, Step::Commit, caller, Some(history));
        measurement.add(map, &home.keyspace, Some(&home.what));
        measurement
    }

    fn begin(map: &ClusterMap, step: Step, caller: &Caller, history: Option<&'a CallHistory>) -> Self {
        let named = history.and_then(|history| map.keyspace_by_name(&history.keyspace));
        let first_keyspace = named.filter(|keyspace| caller.has_any_right(&keyspace.name)).cloned();
        Self {
            step,
            arrived: Instant::now(),
            history,
            first_keyspace,
            keyspaces: Vec::new(),
            groups: Vec::new(),
            has_writes: false,
        }
    }

    /// Notes that the request uses a keyspace, and the group of `key` in it. Skips an unknown keyspace.
    fn add(&mut self, map: &ClusterMap, name: &str, key: Option<&[u8]>) {
        let Some(keyspace) = map.keyspace_by_name(name) else { return };
        self.groups.extend(key.map(|key| keyspace.group_of(key)));
        if !self.keyspaces.iter().any(|known| known.id == keyspace.id) {
            self.keyspaces.push(keyspace.clone());
        }
    }

    /// Records the response. Returns the latency of this request.
    pub(super) fn end(
        mut self,
        calls: &CallMetrics,
        requests: &RequestMetrics,
        error: Option<&RequestError>,
    ) -> Duration {
        let took = self.arrived.elapsed();
        let (level, operation) = self.step.labels();
        for keyspace in &self.keyspaces {
            requests.record(&RequestSample {
                keyspace,
                level,
                operation,
                requests: 1,
                error,
                left_zone: None,
                staleness: None,
            });
        }

        self.groups.sort_unstable();
        self.groups.dedup();
        self.record_call(calls, took, error);
        took
    }

    fn record_call(&self, metrics: &CallMetrics, waited: Duration, error: Option<&RequestError>) {
        let Some(keyspace) = self.first_keyspace.as_ref().or(self.keyspaces.first()) else { return };
        let Some(outcome) = self.outcome(error) else { return };

        let (level, operation) = Step::Commit.labels();
        let CallProgress { began, state, .. } = CallProgress::of(self.history, self.arrived);
        let latency = self.arrived - began + waited;
        let groups = &self.groups;
        let step = if self.step == Step::Read { CallStep::Part } else { CallStep::Main };
        metrics.record(&CallSample {
            keyspace,
            groups,
            level,
            operation,
            calls: 1,
            state,
            step,
            outcome,
            latency,
            waited,
            took: waited,
        });

        if self.has_writes && error.is_none() {
            metrics.record_commit_duration(keyspace, waited);
        }
        if let (Step::Commit, None, Some(history)) = (self.step, error, self.history) {
            metrics.record_commit(keyspace, history.transaction_attempt.max(1));
        }
    }

    fn outcome(&self, error: Option<&RequestError>) -> Option<CallOutcome> {
        let is_conflict = error.is_some_and(|error| error.action() == ErrorAction::RestartTransaction);
        let outcome = match CallOutcome::of(error)? {
            CallOutcome::Answered if is_conflict => CallOutcome::Conflict,
            CallOutcome::Answered if self.step == Step::Read => CallOutcome::Answered,
            ending => return Some(ending),
        };
        // Without a history, each request would look like a new call. Only one that can end the transaction counts.
        self.history.is_some().then_some(outcome)
    }
}
