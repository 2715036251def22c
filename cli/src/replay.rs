//! Computes what a replay must do with each key that has writes in a loss certificate.
//!
//! **Guarantee.** A failover splits a group's history into a surviving and a lost history. If a key has not been
//! written since they diverged, it still has its value from the point of divergence. Applying the lost writes to this
//! value in order reproduces the result of the lost history. Conditions evaluate as they did in the lost history,
//! duplicate retries again have no effect, and expired values stay expired. The replay writes the result only if the
//! key is unchanged since the divergence, and the store checks this condition. A replay therefore never overwrites a
//! newer write and can be repeated safely.
//!
//! **Not covered here.** A lost entry can be a retry of a write that was applied before the divergence. This module
//! cannot tell such a retry from a new write. The surviving history stores the original write's outcome, so the caller
//! must look it up ([`LostWrite::idempotency`]). Tombstones are kept only for a limited time. After they expire, it is
//! unknown whether an absent key was deleted since the divergence ([`ReplayAction::Absent`]).
//!
//! **Example.** The histories diverge after version 7, when a counter has the value 10. The lost history adds 1 and 2.
//! [`lost_keys`] collects both writes, and [`LostKey::action`] returns a put of 13. If the counter now has a version
//! above 7, a client has written it since, and the replay leaves it alone.

use bytes::Bytes;
use fulcrum_client::{Certificate, IdempotencyKey, LostEntry};
use fulcrum_cluster::locks::is_lock_key;
use fulcrum_types::{Condition, LogPosition, Mutation, Version, VersionedValue, WriteOp};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A lost write to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostWrite {
    /// Version that the write had in the lost history.
    pub version: Version,
    /// Replicated time of the write, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Idempotency key, which identifies retries of the write.
    pub idempotency: Option<IdempotencyKey>,
    /// The write itself.
    pub op: WriteOp,
}

/// A key with lost writes, or the prefix of a feed with only its lost appends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostKey {
    /// The key.
    pub key: Bytes,
    /// Last version that the lost history and the surviving history have in common.
    pub common: Version,
    /// Replicated time of the first lost entry, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// The lost writes in log order.
    pub writes: Vec<LostWrite>,
}

/// Returns the position that the listed entries follow. `None` if the certificate lists none, or lacks the first ones.
/// The entries after such a gap may depend on the missing ones.
#[must_use]
pub fn replay_start(certificate: &Certificate) -> Option<LogPosition> {
    let common = certificate.common?;
    let first = certificate.entries.iter().map(|entry| entry.position.index).min()?;
    if first == common.index.next() { Some(common) } else { None }
}

/// Returns the keys with lost writes in a certificate. The list is empty without a [`replay_start`].
///
/// Writes that were certainly never acknowledged are included only if `unacknowledged` is true.
#[must_use]
pub fn lost_keys(certificate: &Certificate, unacknowledged: bool) -> Vec<LostKey> {
    let Some(common) = replay_start(certificate) else {
        return Vec::new();
    };

    // A version is the log index plus the group's version base. A base that is too low is safe: more keys then count
    // as written since the failover.
    let version = |position: LogPosition| Version(position.index.0.saturating_add(certificate.version_base));
    let mut entries: Vec<&LostEntry> = certificate.entries.iter().collect();
    entries.sort_by_key(|entry| (entry.position.index, entry.position.epoch));
    let since_ms = entries.first().map_or(0, |entry| entry.time_ms);

    // Group the writes by key, without the retries of earlier entries.
    let mut earlier_requests = BTreeSet::new();
    let mut keys: BTreeMap<(&Bytes, bool), Vec<LostWrite>> = BTreeMap::new();
    for entry in entries.into_iter().filter(|entry| entry.acknowledged || unacknowledged) {
        let idempotency_keys = entry.idempotency.iter().chain(std::iter::repeat(&None));
        let mut entry_requests = Vec::new();
        // A lock whose release was lost expires by itself.
        for (op, idempotency) in entry.writes.iter().zip(idempotency_keys).filter(|(op, _)| !is_lock_key(&op.key)) {
            let request = idempotency.map(|key| (key.client, key.sequence));
            if request.is_some_and(|request| earlier_requests.contains(&request)) {
                continue;
            }
            entry_requests.extend(request);
            keys.entry((&op.key, op.mutation.is_append())).or_default().push(LostWrite {
                version: version(entry.position),
                time_ms: entry.time_ms,
                idempotency: *idempotency,
                op: op.clone(),
            });
        }

        // Add this entry's idempotency keys only after all its writes are processed. The writes of a batch
        // share one idempotency key, so adding the key earlier would make them look like retries of each other.
        earlier_requests.extend(entry_requests);
    }

    let common = version(common);
    keys.into_iter().map(|((key, _), writes)| LostKey { key: key.clone(), common, since_ms, writes }).collect()
}

/// What a replay must do with a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplayAction {
    /// Write this value, if the key is unchanged since the lost and the surviving history diverged.
    Put {
        /// The value.
        value: Bytes,
        /// The expiry time, or 0 for never. It can be in the past; the group then expires the value itself.
        expires_at_ms: u64,
    },
    /// Delete the key, if it is unchanged since the lost and the surviving history diverged.
    Delete,
    /// Do nothing. The key already has the value that the lost history would produce.
    Same,
    /// Do nothing. The key was written after the lost and the surviving history diverged.
    WrittenSince,
    /// The key has no value, and the replay cannot tell whether it had one when the histories diverged. Its tombstone
    /// may have expired, or a lost put keeps an expiry that may have passed. Contains the action to take if it had none.
    Absent(Box<ReplayAction>),
}

impl LostKey {
    /// Applies the lost writes to the current value and returns what to do with the key.
    ///
    /// `now_ms` is the cluster's time.
    #[must_use]
    pub fn action(&self, present: Option<&VersionedValue>, now_ms: u64, tombstone_retention: Duration) -> ReplayAction {
        if present.is_some_and(|value| value.version > self.common) {
            return ReplayAction::WrittenSince;
        }

        let before = present.cloned();
        let after = self.writes.iter().fold(before.clone(), apply_write);

        // Lost renewals alone are not replayed. A put would change the version, which the lease's holder relies on.
        let version = |value: &Option<VersionedValue>| value.as_ref().map(|value| value.version);
        let action = match after {
            after if version(&after) == version(&before) => return ReplayAction::Same,
            None => ReplayAction::Delete,
            Some(value) => ReplayAction::Put { expires_at_ms: value.expires_at_ms, value: value.value },
        };

        let tombstones_gone =
            now_ms.saturating_sub(self.since_ms) > tombstone_retention.as_millis().try_into().unwrap_or(u64::MAX);

        // A lost put may have kept the expiry of a value that has expired since. Its replay would never expire.
        let may_have_expired = matches!(action, ReplayAction::Put { expires_at_ms: 0, .. })
            && self.writes.iter().any(|write| write.op.mutation.is_put_keeping_expiry());
        match before {
            None if tombstones_gone || may_have_expired => ReplayAction::Absent(Box::new(action)),
            _ => action,
        }
    }
}

fn unexpired(value: Option<VersionedValue>, at_ms: u64) -> Option<VersionedValue> {
    value.filter(|value| value.expires_at_ms == 0 || value.expires_at_ms > at_ms)
}

/// Returns the value after a write, as a group's state machine would compute it.
fn apply_write(value: Option<VersionedValue>, write: &LostWrite) -> Option<VersionedValue> {
    let current = unexpired(value.clone(), write.time_ms);
    if !holds(&write.op.condition, current.as_ref()) {
        return value;
    }

    let mutation = &write.op.mutation;
    let expires_at_ms = mutation.expires_at_ms(write.time_ms, current.as_ref().map(|current| current.expires_at_ms));
    let written = |value| VersionedValue { value, version: write.version, expires_at_ms };
    if let Some(increment) = mutation.as_increment() {
        return match Mutation::add_to_counter(current.as_ref().map(|current| &current.value[..]), increment.by) {
            Ok(sum) if increment.allows(sum) => Some(written(sum.to_string().into())),
            _ => value,
        };
    }
    match *mutation {
        Mutation::Renew { .. } => current.map(|current| VersionedValue { expires_at_ms, ..current }),
        _ => mutation.value().cloned().map(written),
    }
}

fn holds(condition: &Condition, current: Option<&VersionedValue>) -> bool {
    match condition {
        Condition::None => true,
        Condition::Absent => current.is_none(),
        Condition::Exists => current.is_some(),
        Condition::VersionIs(version) => current.is_some_and(|value| value.version == *version),
        Condition::ValueIs(expected) => current.is_some_and(|value| value.value == *expected),
        Condition::UnchangedSince(version) => current.is_none_or(|value| value.version <= *version),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::{ClientId, Epoch, GroupId, Index, NodeId, Sequence};

    const MINUTE: Duration = Duration::from_secs(60);
    const COMMON: u64 = 10;

    fn position(index: u64) -> LogPosition {
        LogPosition { epoch: Epoch(1), index: Index(index) }
    }

    fn op(condition: Condition, mutation: Mutation) -> WriteOp {
        WriteOp { key: "k".into(), condition, mutation, context: Default::default() }
    }

    fn put(value: &'static str) -> WriteOp {
        op(Condition::None, set(value, None))
    }

    fn set(value: &'static str, ttl: Option<Duration>) -> Mutation {
        Mutation::Put { value: value.into(), ttl }
    }

    fn key(sequence: u64) -> Option<IdempotencyKey> {
        Some(IdempotencyKey {
            client: ClientId(5),
            sequence: Sequence(sequence),
            issued_at_ms: 1,
            low_water: Sequence(1),
        })
    }

    /// Creates a loss certificate with these lost entries. The entries follow `COMMON`, the last index that survived
    /// the failover. Their timestamps are one second apart.
    fn certificate(entries: Vec<(Option<IdempotencyKey>, Vec<WriteOp>)>) -> Certificate {
        let entry = |(number, (idempotency, writes)): (u64, (Option<IdempotencyKey>, Vec<WriteOp>))| LostEntry {
            position: position(COMMON + 1 + number),
            acknowledged: number < 100,
            time_ms: 1000 * (number + 1),
            idempotency: vec![idempotency; writes.len()],
            writes,
        };
        Certificate {
            group: GroupId(1),
            keyspace: "k".into(),
            old_epoch: Epoch(1),
            new_epoch: Epoch(2),
            promotion: Some(position(COMMON)),
            extent_known: true,
            acknowledged_lost: entries.len() as u64,
            never_acknowledged: 0,
            common: Some(position(COMMON)),
            version_base: 0,
            entries: (0..).zip(entries).map(entry).collect(),
            loss_id: 1,
            closed: false,
            seen_on: Some(NodeId(1)),
        }
    }

    fn value(value: &'static str, version: u64) -> VersionedValue {
        VersionedValue { value: value.into(), version: Version(version), expires_at_ms: 0 }
    }

    fn action(
        writes: Vec<(Option<IdempotencyKey>, WriteOp)>,
        present: Option<&VersionedValue>,
        now_ms: u64,
    ) -> ReplayAction {
        let entries = writes.into_iter().map(|(key, op)| (key, vec![op])).collect();
        let lost = lost_keys(&certificate(entries), false);
        assert_eq!(lost.len(), 1);
        lost[0].action(present, now_ms, MINUTE)
    }

    fn becomes(value: &'static str) -> ReplayAction {
        ReplayAction::Put { value: value.into(), expires_at_ms: 0 }
    }

    #[test]
    fn the_last_lost_write_is_restored_unless_the_key_was_written_since() {
        let writes = || vec![(None, put("a")), (None, put("b"))];
        assert_eq!(action(writes(), None, 5000), becomes("b"));
        assert_eq!(action(writes(), Some(&value("old", COMMON)), 5000), becomes("b"));
        assert_eq!(action(writes(), Some(&value("new", COMMON + 1)), 5000), ReplayAction::WrittenSince);
    }

    #[test]
    fn conditions_are_evaluated_as_in_the_lost_history() {
        let old = value("old", 7);
        let only_new = || op(Condition::Absent, set("x", None));
        assert_eq!(action(vec![(None, only_new())], Some(&old), 5000), ReplayAction::Same);
        assert_eq!(action(vec![(None, only_new())], None, 5000), becomes("x"));
        // The second write depends on the first. Its condition expects the version that the first write had in the lost
        // history.
        let next = |version, value| op(Condition::VersionIs(Version(version)), set(value, None));
        let chain = vec![(None, next(7, "1")), (None, next(COMMON + 1, "2")), (None, next(7, "3"))];
        assert_eq!(action(chain, Some(&old), 5000), becomes("2"));
    }

    #[test]
    fn versions_include_the_base_of_their_group() {
        let next = |version, value| op(Condition::VersionIs(Version(version)), set(value, None));
        let lost = Certificate {
            version_base: 500,
            ..certificate(vec![(None, vec![put("1")]), (None, vec![next(501 + COMMON, "2")])])
        };
        let action = |version| lost_keys(&lost, false)[0].action(Some(&value("v", version)), 5000, MINUTE);
        assert_eq!(action(500 + COMMON), becomes("2"));
        assert_eq!(action(501 + COMMON), ReplayAction::WrittenSince);
    }

    #[test]
    fn retries_have_no_effect_but_all_writes_of_a_batch_do() {
        let writes = vec![(key(1), put("first")), (key(2), put("second")), (key(1), put("first"))];
        assert_eq!(action(writes, None, 5000), becomes("second"));
        let batch = certificate(vec![(key(1), vec![put("a"), put("b")])]);
        assert_eq!(lost_keys(&batch, false)[0].action(None, 5000, MINUTE), becomes("b"));
    }

    #[test]
    fn lost_increments_are_added_once_unless_the_counter_was_written_since() {
        let add = |by| op(Condition::None, Mutation::increment(by));
        let writes = || vec![(key(1), add(5)), (key(2), add(-2)), (key(1), add(5))];
        assert_eq!(action(writes(), None, 5000), becomes("3"));
        assert_eq!(action(writes(), Some(&value("10", 7)), 5000), becomes("13"));
        assert_eq!(action(writes(), Some(&value("text", 7)), 5000), ReplayAction::Same);
        let newer = value("11", COMMON + 1);
        assert_eq!(action(writes(), Some(&newer), 5000), ReplayAction::WrittenSince);
    }

    #[test]
    fn lost_bounds_expiries_and_renewals_act_as_in_the_lost_history() {
        let ttl = Duration::from_secs(10);
        let add = |by| (None, op(Condition::None, Mutation::Increment { by, ttl: Some(ttl), at_least: Some(0) }));
        let created = ReplayAction::Put { value: "1".into(), expires_at_ms: 11_000 };
        assert_eq!(action(vec![add(2), add(-3), add(-1)], None, 5000), created);
        let lock = VersionedValue { expires_at_ms: 1_500, ..value("holder", 7) };
        let lost = vec![(None, WriteOp::renew("k", Version(7), ttl)), (None, op(Condition::Absent, set("next", None)))];
        assert_eq!(action(lost, Some(&lock), 1_200), ReplayAction::Same);
    }

    #[test]
    fn lost_deletes_and_expiry_times_are_restored() {
        let old = value("old", 7);
        let delete = || op(Condition::None, Mutation::Delete);
        assert_eq!(action(vec![(None, delete())], Some(&old), 5000), ReplayAction::Delete);
        assert_eq!(action(vec![(None, delete())], None, 5000), ReplayAction::Same);
        let short = || op(Condition::None, set("x", Some(Duration::from_secs(10))));
        let left = ReplayAction::Put { value: "x".into(), expires_at_ms: 11_000 };
        assert_eq!(action(vec![(None, short())], Some(&old), 5000), left);
        assert_eq!(action(vec![(None, short())], None, 12_000), left, "the group judges expiry");
    }

    #[test]
    fn a_lost_put_keeps_the_expiry_and_does_not_revive_an_expired_key() {
        let lost = || vec![(None, op(Condition::None, Mutation::PutKeepingExpiry { value: "x".into() }))];
        let old = VersionedValue { expires_at_ms: 9_000, ..value("old", 7) };
        assert_eq!(action(lost(), Some(&old), 5000), ReplayAction::Put { value: "x".into(), expires_at_ms: 9_000 });
        assert_eq!(action(lost(), None, 9_000), ReplayAction::Absent(Box::new(becomes("x"))));
    }

    #[test]
    fn an_absent_key_is_reported_once_its_tombstones_can_be_gone() {
        let late = 1000 + 60_001;
        let would = Box::new(becomes("a"));
        assert_eq!(action(vec![(None, put("a"))], None, late), ReplayAction::Absent(would));
        assert_eq!(action(vec![(None, put("a"))], Some(&value("old", 7)), late), becomes("a"));
    }

    #[test]
    fn unacknowledged_writes_need_an_option_and_only_entries_without_a_gap_are_replayed() {
        let mut lost = certificate(vec![(None, vec![put("a")]), (None, vec![put("b")])]);
        lost.entries[1].acknowledged = false;
        let action = |lost: &Certificate, all| lost_keys(lost, all)[0].action(None, 5000, MINUTE);
        assert_eq!(action(&lost, false), becomes("a"));
        assert_eq!(action(&lost, true), becomes("b"));
        lost.extent_known = false;
        assert_eq!(action(&lost, true), becomes("b"));
        lost.entries.remove(0);
        assert!(lost_keys(&lost, true).is_empty());
    }
}
