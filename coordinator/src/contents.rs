//! Maps the groups' answers back to the client's request.
//! Groups identify a key by its position in their own part of the request.

use fulcrum_cluster::ClusterMap;
use fulcrum_cluster::key::validate_key;
use fulcrum_cluster::limits::{MAX_PARTICIPANTS, MAX_TRANSACTION_BYTES, MAX_TRANSACTION_KEYS};
use fulcrum_two_phase::PlannedRead;
use fulcrum_types::{
    AbortCause, CommitOutcome, CommitRequest, CommittedPart, GroupId, InKeyspace, KeyWrite, NamedKey, Observations,
    Observed, Participant, RequestError, Slot, TransactionRead, Version,
};
use std::collections::BTreeMap;

/// Finds the group and the slot of a key that takes part in a transaction.
///
/// # Errors
/// The keyspace is unknown or has always been `async`, or the key exceeds a limit.
pub(crate) fn place(map: &ClusterMap, key: &NamedKey) -> Result<(Participant, Slot), RequestError> {
    let Some(keyspace) = map.keyspace_by_name(&key.keyspace) else {
        return Err(map.missing_keyspace(&key.keyspace));
    };
    if !keyspace.may_hold_transactions() {
        return Err(RequestError::NoTransactions { keyspace: keyspace.name.clone(), mode: keyspace.options.mode });
    }
    validate_key(&key.what)?;
    let slot = keyspace.slot_of(&key.what);
    Ok((Participant::new(keyspace.id, keyspace.slots.group_of(slot)), slot))
}

/// A read, split by group.
#[derive(Debug)]
pub(crate) struct SplitRead {
    pub(crate) parts: Vec<PlannedRead>,
    /// For each requested key: the index of its part, and its index within that part.
    positions: Vec<(usize, usize)>,
}

impl SplitRead {
    /// Splits a read by group.
    ///
    /// # Errors
    /// A key cannot take part in a transaction, or the read exceeds a limit.
    pub(crate) fn new(map: &ClusterMap, read: &TransactionRead) -> Result<Self, RequestError> {
        let count = read.keys.len();
        if !(1..=MAX_TRANSACTION_KEYS).contains(&count) {
            return Err(invalid(format!(
                "the read has {count} keys; the allowed range is 1 to {MAX_TRANSACTION_KEYS}"
            )));
        }
        let mut parts: Vec<PlannedRead> = Vec::new();
        let mut known: BTreeMap<Participant, usize> = BTreeMap::new();
        let mut positions = Vec::with_capacity(count);
        for key in &read.keys {
            let (participant, _) = place(map, key)?;
            let part = *known.entry(participant).or_insert_with(|| {
                parts.push(PlannedRead {
                    participant,
                    seen: read.session.groups.get(&participant.group).copied(),
                    keys: Vec::new(),
                });
                parts.len() - 1
            });
            positions.push((part, parts[part].keys.len()));
            parts[part].keys.push(key.what.clone());
        }
        if parts.len() > MAX_PARTICIPANTS {
            return Err(invalid(format!(
                "the keys are in {} shard groups, at most {MAX_PARTICIPANTS} are allowed; read them in several requests",
                parts.len()
            )));
        }
        Ok(Self { parts, positions })
    }

    /// Returns the values in the order of the requested keys.
    ///
    /// # Errors
    /// The values exceed the maximum response size, or a group did not answer for every key.
    pub(crate) fn values(
        positions: &[(usize, usize)],
        parts: Vec<Observations>,
    ) -> Result<Vec<Observed>, RequestError> {
        let bytes = |observed: &Observed| observed.value.as_ref().map_or(0, |value| value.value.len());
        let all = parts.iter().flat_map(|part| &part.observed);
        if all.map(bytes).sum::<usize>() > MAX_TRANSACTION_BYTES {
            return Err(invalid(format!(
                "the values exceed the limit of {MAX_TRANSACTION_BYTES} bytes; read fewer keys per request"
            )));
        }
        let value = |(part, key): &(usize, usize)| parts.get(*part)?.observed.get(*key).cloned();
        let values: Option<Vec<_>> = positions.iter().map(value).collect();
        values.ok_or_else(|| RequestError::Unknown {
            reason: "internal error: a group did not return a value for every key".into(),
        })
    }

    /// Returns the per-group reads for the two-phase commit core, and the key positions that [`Self::values`] needs.
    pub(crate) fn into_parts(self) -> (Vec<PlannedRead>, Vec<(usize, usize)>) {
        (self.parts, self.positions)
    }
}

/// A commit request and the map with which it was planned, to build its response.
#[derive(Debug)]
pub(crate) struct Contents<'a> {
    pub(crate) map: &'a ClusterMap,
    pub(crate) request: &'a CommitRequest,
}

impl Contents<'_> {
    fn group_of(&self, keyspace: &str, key: &[u8]) -> Option<GroupId> {
        Some(self.map.keyspace_by_name(keyspace)?.group_of(key))
    }

    /// Returns the version of each write, or an empty list if the versions are unknown. `is_same_split` states that
    /// each key was written in the group to which the map assigns it now.
    pub(crate) fn versions(&self, parts: &[CommittedPart], is_same_split: bool) -> Vec<Version> {
        let version = |write: &InKeyspace<KeyWrite>| {
            if let [only] = parts {
                return Some(only.version);
            }
            let group = self.group_of(&write.keyspace, &write.what.key).filter(|_| is_same_split)?;
            let part = parts.iter().find(|part| part.participant.group == group)?;
            Some(part.version)
        };
        let versions: Option<Vec<_>> = self.request.writes.iter().map(version).collect();
        versions.unwrap_or_default()
    }

    /// Finds the failed condition by its position in the part of its group. The bounds of increments follow the
    /// conditions.
    ///
    /// # Errors
    /// That part has no condition at this position, because slots have moved since an earlier request was refused. The
    /// client can run the transaction again.
    pub(crate) fn failed(
        &self,
        group: GroupId,
        condition: u32,
        current: Option<Version>,
    ) -> Result<CommitOutcome, RequestError> {
        let tested = self.request.conditions.iter().map(|one| (&one.keyspace, &one.what.key));
        let bounded = self.request.writes.iter().filter(|one| one.what.mutation.at_least().is_some());
        let all = tested.chain(bounded.map(|one| (&one.keyspace, &one.what.key)));
        let position = usize::try_from(condition).unwrap_or(usize::MAX);
        let found = all.filter(|(keyspace, key)| self.group_of(keyspace, key) == Some(group)).nth(position);
        let (keyspace, key) =
            found.ok_or(RequestError::Aborted { id: self.request.id, cause: AbortCause::NotPrepared { group } })?;
        let key = InKeyspace { keyspace: keyspace.clone(), what: key.clone() };
        Ok(CommitOutcome::ConditionFailed { key, current })
    }
}

fn invalid(reason: String) -> RequestError {
    RequestError::Invalid { reason }
}
