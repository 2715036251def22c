//! The options of `leaderless` keyspaces, and the requests that each kind of keyspace accepts.
//!
//! A leaderless group has no primary and no log. A write needs `write_quorum` replicas, and concurrent writes of a key
//! can remain side by side as **siblings**. All other modes are **ordered**.
//!
//! - Only leaderless keyspaces accept quorums and causal contexts in requests.
//! - Only ordered keyspaces accept conditions, expiring counters, watches, outcome lookups and transactions.

use super::{Keyspace, KeyspaceOptions, OptionsError, contradiction, invalid_value};
use crate::map::ClusterMap;
use fulcrum_types::{
    Condition, Conflicts, Feature, GroupId, Level, Mode, Mutation, Operation, Query, ReadRequest, RequestError, WriteOp,
};

impl KeyspaceOptions {
    /// The number of replicas with which a `leaderless` read overlaps every write quorum. It is at least `read_quorum`.
    #[must_use]
    pub fn overlapping_read_quorum(&self) -> u32 {
        (self.replication_factor + 1).saturating_sub(self.write_quorum).max(self.read_quorum)
    }

    /// Rejects invalid quorums in `leaderless`, and all options of that mode in the other modes.
    pub(super) fn validate_leaderless(&self) -> Result<(), OptionsError> {
        let mode = || format!("mode = {}", self.mode);
        let only_leaderless = "only leaderless keyspaces have this option; omit it, or use mode = leaderless";

        // Quorums are 0 in ordered modes, and between 1 and the replication factor in `leaderless`.
        for (option, quorum) in [("write_quorum", self.write_quorum), ("read_quorum", self.read_quorum)] {
            let setting = || format!("{option} = {quorum}");
            if self.mode.is_ordered() && quorum != 0 {
                return Err(contradiction(mode(), setting(), only_leaderless));
            }
            if !self.mode.is_ordered() && quorum == 0 {
                return Err(invalid_value(option, "use 1 or more"));
            }
            if quorum > self.replication_factor {
                let replicas = format!("replication_factor = {}", self.replication_factor);
                let reason = format!("no request could succeed; use {option} <= replication_factor");
                return Err(contradiction(setting(), replicas, reason));
            }
        }

        // Every other option of the opposite kind of mode must have its default.
        if self.mode.is_ordered() && self.conflicts != Conflicts::default() {
            let conflicts = format!("conflicts = {}", self.conflicts);
            return Err(contradiction(mode(), conflicts, only_leaderless));
        }

        if !self.mode.is_ordered() && self.primary_zone.is_some() {
            let reason = "leaderless groups have no primary, and routers use the nearest replica; omit primary_zone";
            return Err(contradiction(mode(), "primary_zone", reason));
        }
        if !self.mode.is_ordered() && self.has_history() {
            let reason = "leaderless groups have no log and no watches; omit history and history_bytes";
            return Err(contradiction(mode(), "history", reason));
        }
        if !self.mode.is_ordered() && self.min_in_sync != 1 {
            let reason = "write_quorum sets the number of replicas that a write needs; omit min_in_sync";
            let min_in_sync = format!("min_in_sync = {}", self.min_in_sync);
            return Err(contradiction(mode(), min_in_sync, reason));
        }
        Ok(())
    }

    /// Number of replicas of a `leaderless` group that answer a read at `level`, unless the request asks for more.
    #[must_use]
    pub fn read_quorum_at(&self, level: Level) -> u32 {
        match level {
            Level::Linearizable | Level::Session => self.read_quorum,
            Level::Bounded(_) | Level::Eventual | Level::Snapshot => 1,
        }
    }

    /// Whether a group recognises every late attempt of a put or delete that it has acknowledged.
    ///
    /// Without siblings, an attempt replaces whatever its replica holds. The replica therefore first asks a write
    /// quorum for an earlier attempt. That finds the attempt only if any two write quorums overlap.
    #[must_use]
    pub fn recognises_late_attempts(&self) -> bool {
        self.mode.is_ordered()
            || self.conflicts == Conflicts::Siblings
            || 2 * self.write_quorum > self.replication_factor
    }

    /// Whether a group recognises a repeated increment before it adds the amount.
    #[must_use]
    pub fn may_repeat_increments(&self) -> bool {
        self.mode.is_ordered()
    }

    /// Whether a write with an idempotency key may be sent again after an attempt that may have been applied.
    #[must_use]
    pub fn may_repeat(&self, op: &WriteOp) -> bool {
        if op.is_increment() {
            self.may_repeat_increments()
        } else {
            self.recognises_late_attempts() || op.is_restore()
        }
    }

    /// Checks the quorum of a request. It must lie between `least` and the replication factor, or be 0 for the default.
    fn check_quorum(&self, field: &str, quorum: u32, least: u32) -> Result<(), RequestError> {
        let most = self.replication_factor;
        if quorum == 0 || (least..=most).contains(&quorum) {
            return Ok(());
        }
        let reason = format!("{field} {quorum} is out of range; the request was not applied; use {least} to {most}");
        Err(RequestError::Invalid { reason })
    }
}

impl Keyspace {
    /// Whether the mode is `leaderless`. This never changes.
    #[must_use]
    pub fn is_leaderless(&self) -> bool {
        !self.options.mode.is_ordered()
    }

    /// Checks that the mode has everything that an operation uses. The group itself checks the level.
    ///
    /// # Errors
    /// Names the feature, and the modes or options that have it.
    pub fn check_operation(&self, operation: &Operation) -> Result<(), RequestError> {
        match operation {
            Operation::Read(read) => self.check_read(read),
            Operation::Scan(scan) => self.check_read_quorum(scan.level, scan.quorum),
            Operation::Write(requests) => {
                requests.iter().try_for_each(|request| self.check_batch(&request.ops, request.quorum))
            }
            Operation::Outcome { .. } if self.is_leaderless() => Err(needs_order(Feature::OutcomeLookups)),
            Operation::Transaction(_) if self.is_leaderless() => {
                Err(RequestError::NoTransactions { keyspace: self.name.clone(), mode: Mode::Leaderless })
            }
            Operation::Outcome { .. } | Operation::Transaction(_) | Operation::Cut(_) => Ok(()),
        }
    }

    /// Like [`Self::check_operation`], for one write with the quorum of its request.
    ///
    /// # Errors
    /// Names the feature, and the modes or options that have it.
    pub fn check_write(&self, op: &WriteOp, quorum: u32) -> Result<(), RequestError> {
        let options = &self.options;
        self.reject_if(crate::locks::needs_strict_mode(op) && !options.mode.is_strict(), Feature::Renewals)?;
        if op.mutation.is_append() {
            self.reject_if(!options.mode.is_ordered(), Feature::Appends)?;
            crate::key::validate_append(&op.key, options.partitioning())?;
        }
        if options.mode.is_ordered() {
            self.reject_if(!op.context.is_empty() && !op.is_restore(), Feature::CausalContexts)?;
            return self.reject_if(quorum != 0, Feature::Quorums);
        }

        // These features need an order of writes.
        self.reject_if(op.condition != Condition::None || op.mutation.is_bounded(), Feature::Conditions)?;
        self.reject_if(matches!(op.mutation, Mutation::Increment { ttl: Some(_), .. }), Feature::ExpiringCounters)?;
        self.reject_if(op.mutation.is_put_keeping_expiry(), Feature::KeptExpiries)?;
        options.check_quorum("write_quorum", quorum, options.write_quorum)?;

        // A keyspace holds either only counters or none.
        let advice = match (&op.mutation, options.conflicts == Conflicts::Counter) {
            (Mutation::Put { .. } | Mutation::PutUntil { .. }, true) => "use an increment or a delete",
            (Mutation::Increment { .. }, false) => {
                "increments need conflicts = counter, or a sync, async, raft or paxos keyspace"
            }
            _ => return Ok(()),
        };
        let name = &self.name;
        let conflicts = options.conflicts;
        let reason = format!("keyspace '{name}' has conflicts = {conflicts}; the write was not applied; {advice}");
        Err(RequestError::Invalid { reason })
    }

    /// Checks all writes of a batch, so that no group applies a part of an invalid one.
    ///
    /// # Errors
    /// See [`Self::check_write`].
    pub fn check_batch(&self, ops: &[WriteOp], quorum: u32) -> Result<(), RequestError> {
        ops.iter().try_for_each(|op| self.check_write(op, quorum))
    }

    /// Like [`Self::check_operation`], for a read.
    fn check_read(&self, read: &ReadRequest) -> Result<(), RequestError> {
        if self.is_leaderless() && matches!(read.query, Query::Current(_) | Query::Changes(_)) {
            return Err(needs_order(Feature::Watches));
        }
        self.check_read_quorum(read.level, read.quorum)
    }

    fn check_read_quorum(&self, level: Level, quorum: u32) -> Result<(), RequestError> {
        let options = &self.options;
        if options.mode.is_ordered() {
            return self.reject_if(quorum != 0, Feature::Quorums);
        }
        options.check_quorum("read_quorum", quorum, options.read_quorum_at(level))
    }

    /// Rejects a feature that the keyspace's mode lacks.
    fn reject_if(&self, is_used: bool, feature: Feature) -> Result<(), RequestError> {
        if !is_used {
            return Ok(());
        }
        let mode = self.options.mode;
        Err(RequestError::NotInMode { feature, mode })
    }
}

fn needs_order(feature: Feature) -> RequestError {
    RequestError::NotInMode { feature, mode: Mode::Leaderless }
}

impl ClusterMap {
    /// Whether the group exists and [is leaderless](Keyspace::is_leaderless).
    #[must_use]
    pub fn is_leaderless(&self, group: GroupId) -> bool {
        self.keyspace_of(group).is_some_and(|keyspace| keyspace.is_leaderless())
    }
}

#[cfg(test)]
mod tests {
    use crate::keyspace::KeyspaceSpec;
    use fulcrum_types::{Conflicts, Level};

    fn spec(mode: &str, change: fn(&mut KeyspaceSpec)) -> KeyspaceSpec {
        let mut spec = KeyspaceSpec { mode: Some(mode.into()), ..KeyspaceSpec::default() };
        change(&mut spec);
        spec
    }

    #[test]
    fn quorums_default_to_a_majority() {
        let options = spec("leaderless", |s| s.replication_factor = Some(4)).resolve().unwrap();
        assert_eq!((options.write_quorum, options.read_quorum), (3, 3));
        assert_eq!((options.default_level, options.conflicts), (Level::Session, Conflicts::Siblings));
    }

    #[test]
    fn invalid_options_are_named() {
        let rejects = |mode, change, words: &str| {
            let error = spec(mode, change).resolve().unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
        };
        let mode = "leaderless";
        rejects(mode, |s| s.write_quorum = Some(0), "write_quorum: use 1 or more");
        rejects(mode, |s| s.read_quorum = Some(4), "read_quorum = 4 and replication_factor = 3");
        rejects(mode, |s| s.min_in_sync = Some(2), "omit min_in_sync");
        rejects(mode, |s| s.conflicts = Some("newest".into()), "last_writer_wins or counter");
        rejects(mode, |s| s.default_level = Some("linearizable".into()), "sync, raft or paxos");
        rejects("raft", |s| s.write_quorum = Some(2), "mode = raft and write_quorum = 2");
        rejects("sync", |s| s.conflicts = Some("counter".into()), "use mode = leaderless");
    }
}
