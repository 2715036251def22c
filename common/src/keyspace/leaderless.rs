//! The options of `leaderless` keyspaces, and the requests that each kind of group accepts.
//!
//! A keyspace has ordered and leaderless groups while it changes its mode. Callers therefore ask about one group.

use super::{Keyspace, KeyspaceOptions, OptionsError, contradiction, value};
use crate::map::ClusterMap;
use fulcrum_types::{
    Condition, Conflicts, Feature, GroupId, Level, Mode, Mutation, Operation, Query, ReadRequest, RequestError, WriteOp,
};

impl KeyspaceOptions {
    /// Rejects invalid quorums in `leaderless`, and all options of that mode in the other modes.
    pub(super) fn validate_leaderless(&self) -> Result<(), OptionsError> {
        let mode = || format!("mode = {}", self.mode);
        let only_leaderless = "only leaderless keyspaces have this option; omit it, or use mode = leaderless";
        for (option, quorum) in [("write_quorum", self.write_quorum), ("read_quorum", self.read_quorum)] {
            let named = || format!("{option} = {quorum}");
            if self.mode.is_ordered() && quorum != 0 {
                return Err(contradiction(mode(), named(), only_leaderless));
            }
            if !self.mode.is_ordered() && quorum == 0 {
                return Err(value(option, "use 1 or more"));
            }
            if quorum > self.replication_factor {
                let replicas = format!("replication_factor = {}", self.replication_factor);
                let reason = format!("no request could succeed; use {option} <= replication_factor");
                return Err(contradiction(named(), replicas, reason));
            }
        }
        if self.mode.is_ordered() && self.conflicts != Conflicts::default() {
            let conflicts = format!("conflicts = {}", self.conflicts);
            return Err(contradiction(mode(), conflicts, only_leaderless));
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
            Level::Bounded(_) | Level::Eventual => 1,
        }
    }

    /// Checks the quorum of a request. 0 means `least`.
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
    /// Whether the keyspace has `leaderless` groups, or is about to get some.
    #[must_use]
    pub fn has_leaderless_groups(&self) -> bool {
        !self.options.mode.is_ordered() || self.is_converting()
    }

    /// The options that decide which requests a group accepts. During a mode change, these are the leaderless ones.
    fn rules_of(&self, group: GroupId) -> &KeyspaceOptions {
        match self.options.mode.is_ordered() {
            true => self.options_of(group),
            false => &self.options,
        }
    }

    /// Checks that the mode has everything that an operation uses. The group itself checks the level. During a change
    /// to or from `leaderless`, the rules of that mode apply to all groups, except that they finish their transactions.
    ///
    /// # Errors
    /// Names the feature, and the modes or options that have it.
    pub fn check_operation(&self, group: GroupId, operation: &Operation) -> Result<(), RequestError> {
        match operation {
            Operation::Read(read) => self.check_read(group, read),
            Operation::Write(requests) => requests.iter().try_for_each(|request| {
                let mut ops = request.ops.iter();
                ops.try_for_each(|op| self.check_write(group, op, request.quorum))
            }),
            Operation::Outcome { .. } if !self.options.mode.is_ordered() => Err(needs_order(Feature::OutcomeLookups)),
            Operation::Transaction(_) if self.is_leaderless(group) => Err(RequestError::NoTransactions {
                keyspace: self.name.clone(),
                mode: Mode::Leaderless,
            }),
            Operation::Outcome { .. } | Operation::Transaction(_) | Operation::Cut(_) | Operation::Move(_) => Ok(()),
        }
    }

    /// Like [`Self::check_operation`], for one write with the quorum of its request.
    ///
    /// # Errors
    /// Names the feature, and the modes or options that have it.
    pub fn check_write(&self, group: GroupId, op: &WriteOp, quorum: u32) -> Result<(), RequestError> {
        let options = self.rules_of(group);
        if options.mode.is_ordered() {
            self.reject_if(!op.context.is_empty(), Feature::CausalContexts)?;
            return self.reject_if(quorum != 0, Feature::Quorums);
        }
        if op.condition != Condition::None {
            return Err(needs_order(Feature::Conditions));
        }
        options.check_quorum("write_quorum", quorum, options.write_quorum)?;
        let advice = match (&op.mutation, options.conflicts == Conflicts::Counter) {
            (Mutation::Put { .. } | Mutation::PutUntil { .. }, true) => "use an increment or a delete",
            (Mutation::Increment { .. }, false) => {
                "increments need conflicts = counter, or a sync, async, raft or paxos keyspace"
            }
            _ => return Ok(()),
        };
        let (name, conflicts) = (&self.name, options.conflicts);
        let reason = format!("keyspace '{name}' has conflicts = {conflicts}; the write was not applied; {advice}");
        Err(RequestError::Invalid { reason })
    }

    /// Checks all writes of a batch, so that no group applies a part of an invalid one.
    ///
    /// # Errors
    /// See [`Self::check_write`] and [`Self::check_ordered_only`].
    pub fn check_batch(&self, ops: &[WriteOp], quorum: u32, ordered_only: bool) -> Result<(), RequestError> {
        // This spares the writes of ordered keyspaces a second hash of their keys.
        let is_plain = quorum == 0 && ops.iter().all(|op| op.context.is_empty());
        if is_plain && !self.has_leaderless_groups() {
            return Ok(());
        }
        ops.iter().try_for_each(|op| {
            let group = self.group_of(&op.key);
            self.check_write(group, op, quorum)?;
            self.check_ordered_only(group, ordered_only)
        })
    }

    /// Checks the field `ordered_only` of a write to `group`.
    ///
    /// # Errors
    /// The field is set and the group is leaderless.
    pub fn check_ordered_only(&self, group: GroupId, ordered_only: bool) -> Result<(), RequestError> {
        match ordered_only && self.is_leaderless(group) {
            true => Err(needs_order(Feature::OrderedWrites)),
            false => Ok(()),
        }
    }

    fn check_read(&self, group: GroupId, read: &ReadRequest) -> Result<(), RequestError> {
        let options = self.rules_of(group);
        match read.query {
            _ if options.mode.is_ordered() => self.reject_if(read.quorum != 0, Feature::Quorums),
            // An ordered group could serve this read, but its key can move to a leaderless group at any time.
            _ if read.level == Level::Linearizable && read.acceptable.is_empty() && !self.is_leaderless(group) => {
                let (level, mode) = (read.level, options.mode);
                Err(RequestError::IllegalLevel { level, mode })
            }
            Query::Current { .. } | Query::Changes(_) => Err(needs_order(Feature::Watches)),
            Query::Get { .. } | Query::Scan { .. } => {
                options.check_quorum("read_quorum", read.quorum, options.read_quorum_at(read.level))
            }
        }
    }

    /// Rejects a feature of `leaderless` at an ordered group. During a mode change, the group ignores the feature
    /// instead, because a client cannot know which kind of group owns its key.
    fn reject_if(&self, is_used: bool, feature: Feature) -> Result<(), RequestError> {
        if !is_used || self.has_leaderless_groups() {
            return Ok(());
        }
        let mode = self.options.mode;
        Err(RequestError::NotInMode { feature, mode })
    }
}

fn needs_order(feature: Feature) -> RequestError {
    let mode = Mode::Leaderless;
    RequestError::NotInMode { feature, mode }
}

impl ClusterMap {
    /// Whether the group exists and [is leaderless](Keyspace::is_leaderless).
    #[must_use]
    pub fn is_leaderless(&self, group: GroupId) -> bool {
        self.keyspace_of(group)
            .is_some_and(|keyspace| keyspace.is_leaderless(group))
    }
}

#[cfg(test)]
mod tests {
    use crate::keyspace::KeyspaceSpec;
    use fulcrum_types::{Conflicts, Level};

    fn spec(mode: &str, change: fn(&mut KeyspaceSpec)) -> KeyspaceSpec {
        let mut spec = KeyspaceSpec {
            mode: Some(mode.into()),
            ..KeyspaceSpec::default()
        };
        change(&mut spec);
        spec
    }

    #[test]
    fn quorums_default_to_a_majority() {
        let options = spec("leaderless", |s| s.replication_factor = Some(4))
            .resolve()
            .unwrap();
        assert_eq!((options.write_quorum, options.read_quorum), (3, 3));
        assert_eq!(
            (options.default_level, options.conflicts),
            (Level::Session, Conflicts::Siblings)
        );
    }

    #[test]
    fn invalid_options_are_named() {
        let rejects = |mode, change, words: &str| {
            let error = spec(mode, change).resolve().unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
        };
        let mode = "leaderless";
        rejects(mode, |s| s.write_quorum = Some(0), "write_quorum: use 1 or more");
        rejects(
            mode,
            |s| s.read_quorum = Some(4),
            "read_quorum = 4 and replication_factor = 3",
        );
        rejects(mode, |s| s.min_in_sync = Some(2), "omit min_in_sync");
        rejects(
            mode,
            |s| s.conflicts = Some("newest".into()),
            "last_writer_wins or counter",
        );
        rejects(
            mode,
            |s| s.default_level = Some("linearizable".into()),
            "sync, raft or paxos",
        );
        rejects("raft", |s| s.write_quorum = Some(2), "mode = raft and write_quorum = 2");
        rejects(
            "sync",
            |s| s.conflicts = Some("counter".into()),
            "use mode = leaderless",
        );
    }
}
