//! Maps the groups' answers back to the client's request.
//! Groups identify a key by its position in their own part of the request.

use fulcrum_common::ClusterMap;
use fulcrum_common::key::validate_key;
use fulcrum_common::limits::{MAX_PARTICIPANTS, MAX_TRANSACTION_BYTES, MAX_TRANSACTION_KEYS};
use fulcrum_two_phase::PlannedRead;
use fulcrum_types::{
    CommitOutcome, CommitRequest, CommittedPart, GroupId, InKeyspace, NamedKey, Observations, Observed, Participant,
    RequestError, TransactionRead, Version,
};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Finds the group of a key that takes part in a transaction.
///
/// # Errors
/// The keyspace is unknown or has always been `async`, or the key exceeds a limit.
pub(crate) fn place(map: &ClusterMap, key: &NamedKey) -> Result<Participant, RequestError> {
    let Some(keyspace) = map.keyspace_by_name(&key.keyspace) else {
        return Err(RequestError::UnknownKeyspace {
            keyspace: key.keyspace.clone(),
        });
    };
    if !keyspace.may_hold_transactions() {
        return Err(RequestError::NoTransactions {
            keyspace: keyspace.name.clone(),
            mode: keyspace.options.mode,
        });
    }
    validate_key(&key.what)?;
    Ok(Participant::new(keyspace.id, keyspace.group_of(&key.what)))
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
    pub(crate) fn new(map: &ClusterMap, read: TransactionRead) -> Result<Self, RequestError> {
        let count = read.keys.len();
        if !(1..=MAX_TRANSACTION_KEYS).contains(&count) {
            return Err(invalid(format!(
                "the read has {count} keys; the allowed range is 1 to {MAX_TRANSACTION_KEYS}"
            )));
        }
        let mut parts: Vec<PlannedRead> = Vec::new();
        let mut known: BTreeMap<Participant, usize> = BTreeMap::new();
        let mut positions = Vec::with_capacity(count);
        for key in read.keys {
            let participant = place(map, &key)?;
            let part = *known.entry(participant).or_insert_with(|| {
                parts.push(PlannedRead {
                    participant,
                    seen: read.session.groups.get(&participant.group).copied(),
                    keys: Vec::new(),
                });
                parts.len() - 1
            });
            positions.push((part, parts[part].keys.len()));
            parts[part].keys.push(key.what);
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

/// The keys of a commit request, kept to build its response.
#[derive(Debug)]
pub(crate) struct Contents {
    map: Arc<ClusterMap>,
    conditions: Vec<NamedKey>,
    writes: Vec<NamedKey>,
}

impl Contents {
    pub(crate) fn of(map: Arc<ClusterMap>, request: &CommitRequest) -> Self {
        let named = |keyspace: &String, key: &bytes::Bytes| InKeyspace {
            keyspace: keyspace.clone(),
            what: key.clone(),
        };
        let conditions = request.conditions.iter();
        let writes = request.writes.iter();
        Self {
            map,
            conditions: conditions.map(|one| named(&one.keyspace, &one.what.key)).collect(),
            writes: writes.map(|one| named(&one.keyspace, &one.what.key)).collect(),
        }
    }

    /// Returns the version of each write.
    ///
    /// # Errors
    /// The commit record lacks the group of a write.
    pub(crate) fn committed(&self, parts: &[CommittedPart], rounds: u32) -> Result<CommitOutcome, RequestError> {
        let version = |key: &NamedKey| -> Option<Version> {
            let at = place(&self.map, key).ok()?;
            parts
                .iter()
                .find(|part| part.participant == at)
                .map(|part| part.version)
        };
        let versions: Option<Vec<_>> = self.writes.iter().map(version).collect();
        let versions = versions.ok_or_else(|| RequestError::Unknown {
            reason: "the commit record lacks the version of a write".into(),
        })?;
        Ok(CommitOutcome::Committed { versions, rounds })
    }

    /// Finds the failed condition by its position in the part of its group.
    ///
    /// # Errors
    /// That part has no condition at this position.
    pub(crate) fn failed(
        &self,
        group: GroupId,
        condition: u32,
        current: Option<Version>,
    ) -> Result<CommitOutcome, RequestError> {
        let of_group = |key: &&NamedKey| place(&self.map, key).is_ok_and(|at| at.group == group);
        let position = usize::try_from(condition).unwrap_or(usize::MAX);
        let key = self.conditions.iter().filter(of_group).nth(position).cloned();
        let key = key.ok_or_else(|| RequestError::Unknown {
            reason: format!(
                "internal error: group {group} reported a failed condition that is not part of the request"
            ),
        })?;
        Ok(CommitOutcome::ConditionFailed { key, current })
    }
}

fn invalid(reason: String) -> RequestError {
    RequestError::Invalid { reason }
}
