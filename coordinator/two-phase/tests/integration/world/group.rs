//! A simulated shard group. It runs the commands of `docs/design/transactions.md` on an in-memory map, without
//! replication. Where a real group waits for a lock, the simulated group answers `LOCKED` at once.

use bytes::Bytes;
use fulcrum_types::{
    AbortCause, CommittedPart, Condition, Decide, Decision, Fingerprint, IntentSeen, KeyRange, Observations, Observed,
    ObservedRange, Part, Participant, PrepareRequest, Priority, RangeCheck, ReadCheck, RequestError, Resolution,
    Resolved, Transact, TransactionAnswer, TransactionId, TransactionState, Validation, Verdict, Version,
    VersionedValue, Vote,
};
use std::collections::{BTreeMap, BTreeSet};

/// A group's record of a transaction.
#[derive(Clone, Debug)]
pub enum Record {
    Prepared(Box<Prepared>),
    Refused(AbortCause),
    Resolved(Fingerprint, Version),
    Committed { fingerprint: Fingerprint, parts: Vec<CommittedPart>, unresolved: bool, at_ms: u64 },
    Aborted(AbortCause),
}

impl Record {
    /// Whether the transaction is in doubt or unresolved.
    pub fn is_open(&self) -> bool {
        matches!(self, Self::Prepared(_) | Self::Committed { unresolved: true, .. })
    }
}

#[derive(Clone, Debug)]
pub struct Prepared {
    pub fingerprint: Fingerprint,
    pub priority: Priority,
    pub home: Participant,
    pub part: Part,
    pub version: Version,
    pub at_ms: u64,
    pub heard_ms: u64,
}

/// Everything that the group ever applied and decided. Only the test's correctness checks read it.
#[derive(Clone, Debug, Default)]
pub struct History {
    pub applied: BTreeMap<(TransactionId, Fingerprint), Version>,
    pub decisions: BTreeMap<TransactionId, Decision>,
    pub broken: Vec<String>,
}

pub struct Group {
    pub me: Participant,
    pub up: bool,
    pub index: u64,
    /// How far the group's replicated time is ahead of the simulation's clock, in milliseconds.
    pub ahead_ms: u64,
    pub max_age_ms: u64,
    pub values: BTreeMap<Bytes, (Version, Option<Bytes>)>,
    pub records: BTreeMap<TransactionId, Record>,
    /// Transactions about which this group has a call to another group in flight.
    pub asking: BTreeSet<TransactionId>,
    /// For each transaction that this home group committed, the participants that have not confirmed the decision.
    pub unresolved: BTreeMap<TransactionId, BTreeSet<Participant>>,
    pub history: History,
}

/// The result of a command.
pub type Outcome = Result<TransactionAnswer, RequestError>;

pub fn place(group: u64) -> Participant {
    Participant::new(1, group)
}

fn invalid(reason: &str) -> RequestError {
    RequestError::Invalid { reason: reason.into() }
}

impl Group {
    pub fn new(group: u64, max_age_ms: u64) -> Self {
        Self {
            me: place(group),
            up: true,
            index: 0,
            ahead_ms: 0,
            max_age_ms,
            values: BTreeMap::new(),
            records: BTreeMap::new(),
            asking: BTreeSet::new(),
            unresolved: BTreeMap::new(),
            history: History::default(),
        }
    }

    fn is_past(&self, id: TransactionId, now_ms: u64) -> bool {
        now_ms + self.ahead_ms > id.begun_at_ms + self.max_age_ms
    }

    /// Deletes the records of transactions that are older than the maximum transaction age. Keeps prepared transactions
    /// and unresolved commits.
    pub fn sweep(&mut self, now_ms: u64) {
        // Ids are ordered by age.
        let oldest_kept = TransactionId::new((now_ms + self.ahead_ms).saturating_sub(self.max_age_ms), 0, 0);
        self.records.extract_if(..oldest_kept, |_, record| !record.is_open()).for_each(drop);
    }

    /// Returns the oldest transaction that holds a conflicting lock, with its priority.
    fn conflict(&self, part: &Part, own: TransactionId) -> Option<(TransactionId, Priority)> {
        let conflicts = self.records.iter().filter_map(|(id, record)| {
            let Record::Prepared(held) = record else { return None };
            (*id != own && collide(&held.part, part)).then_some((*id, held.priority))
        });
        conflicts.min_by_key(|(_, priority)| *priority)
    }

    fn judge(&self, part: &Part) -> Result<(), AbortCause> {
        let group = self.me.group;
        if let Some(read) = self.first_invalid(&part.reads, &part.ranges) {
            return Err(AbortCause::ReadInvalidated { group, read });
        }
        for (condition, wanted) in (0..).zip(&part.conditions) {
            let (version, value) = self.values.get(&wanted.key).cloned().unwrap_or_default();
            let holds = match &wanted.condition {
                Condition::None => true,
                Condition::Absent => value.is_none(),
                Condition::Exists => value.is_some(),
                Condition::VersionIs(v) => value.is_some() && version == *v,
                Condition::ValueIs(v) => value.as_ref() == Some(v),
                Condition::UnchangedSince(v) => version <= *v,
            };
            if !holds {
                let current = value.is_some().then_some(version);
                return Err(AbortCause::ConditionFailed { group, condition, current });
            }
        }
        // This model has no counters.
        if part.writes.iter().any(|write| matches!(write.mutation, fulcrum_types::Mutation::Increment { .. })) {
            return Err(AbortCause::NotIncremented { overflow: false });
        }
        Ok(())
    }

    fn first_invalid(&self, reads: &[ReadCheck], ranges: &[RangeCheck]) -> Option<u32> {
        let of_ranges = ranges.iter().map(|check| self.range(&check.range).check.digest == check.digest);
        let holds = reads.iter().map(|check| self.holds(check)).chain(of_ranges);
        (0..).zip(holds).find_map(|(read, holds)| (!holds).then_some(read))
    }

    /// Reads a range without its intents. The digest is the sum of the versions.
    pub fn range(&self, range: &KeyRange) -> ObservedRange {
        let keys = self.values.keys().filter(|key| range.contains(key));
        let rows: Vec<_> = keys.filter_map(|key| Some((key.clone(), self.value(key).value?))).collect();
        let digest = rows.iter().map(|(_, row)| u128::from(row.version.0)).sum();
        ObservedRange { rows, check: RangeCheck { range: range.clone(), since: Version(self.index), digest } }
    }

    fn holds(&self, check: &ReadCheck) -> bool {
        let (version, value) = self.values.get(&check.key).cloned().unwrap_or_default();
        (version, value.is_some()) == (check.version, check.exists)
    }

    fn write(&mut self, id: TransactionId, fingerprint: Fingerprint, part: &Part, version: Version) {
        if self.history.applied.insert((id, fingerprint), version).is_some() {
            self.history.broken.push(format!("{} applied {id} twice", self.me.group));
        }
        for write in &part.writes {
            let value = write.mutation.value().cloned();
            self.values.insert(write.key.clone(), (version, value));
        }
    }

    fn record_decision(&mut self, id: TransactionId, decision: &Decision) {
        let first = self.history.decisions.entry(id).or_insert_with(|| decision.clone());
        let same = match (&*first, decision) {
            (Decision::Aborted(_), Decision::Aborted(_)) => true,
            (first, second) => first == second,
        };
        if !same {
            let broken = format!("{} recorded {decision:?} for {id} after {first:?}", self.me.group);
            self.history.broken.push(broken);
        }
    }

    pub fn transact(&mut self, transact: &Transact, now_ms: u64) -> Outcome {
        let id = transact.id;
        let vote = match self.records.get(&id) {
            Some(Record::Committed { fingerprint, parts, .. }) if *fingerprint == transact.fingerprint => {
                Vote::Decided(Decision::Committed { fingerprint: *fingerprint, parts: parts.clone() })
            }
            Some(Record::Aborted(cause) | Record::Refused(cause)) => Vote::Decided(Decision::Aborted(*cause)),
            Some(_) => return Err(RequestError::TransactionIdReused { id }),
            None if self.is_past(id, now_ms) => return Err(RequestError::OutcomeExpired),
            None => {
                if let Some((by, _)) = self.conflict(&transact.part, id) {
                    return Err(RequestError::Locked { by });
                }
                self.transact_now(transact, now_ms)
            }
        };
        Ok(TransactionAnswer::Vote(vote))
    }

    fn transact_now(&mut self, transact: &Transact, now_ms: u64) -> Vote {
        let id = transact.id;
        if let Err(cause) = self.judge(&transact.part) {
            self.records.insert(id, Record::Aborted(cause));
            return Vote::Decided(Decision::Aborted(cause));
        }
        let version = Version(self.index);
        self.write(id, transact.fingerprint, &transact.part, version);
        let participant = self.me;
        let parts = vec![CommittedPart { participant, version }];
        let decision = Decision::Committed { fingerprint: transact.fingerprint, parts: parts.clone() };
        self.record_decision(id, &decision);
        let committed =
            Record::Committed { fingerprint: transact.fingerprint, parts, unresolved: false, at_ms: now_ms };
        self.records.insert(id, committed);
        Vote::Decided(decision)
    }

    pub fn prepare(&mut self, prepare: &PrepareRequest, now_ms: u64) -> Outcome {
        let id = prepare.id;
        if (prepare.home == self.me) != prepare.decides() {
            return Err(invalid("only the prepare of the home group must contain votes"));
        }
        let reused = Err(RequestError::TransactionIdReused { id });
        let vote = match self.records.get(&id) {
            Some(Record::Prepared(held)) if held.fingerprint != prepare.fingerprint => return reused,
            Some(Record::Prepared(held)) => Vote::Prepared { version: held.version },
            Some(Record::Refused(cause) | Record::Aborted(cause)) => Vote::Refused(*cause),
            Some(Record::Resolved(fingerprint, _)) if *fingerprint != prepare.fingerprint => return reused,
            Some(Record::Resolved(_, version)) => Vote::Resolved { version: *version },
            Some(Record::Committed { fingerprint, .. }) if *fingerprint != prepare.fingerprint => return reused,
            Some(Record::Committed { fingerprint, parts, .. }) => {
                Vote::Decided(Decision::Committed { fingerprint: *fingerprint, parts: parts.clone() })
            }
            None if self.is_past(id, now_ms) => return Err(RequestError::OutcomeExpired),
            None => match (self.conflict(&prepare.part, id), self.judge(&prepare.part)) {
                (Some((with, oldest)), _) if oldest < prepare.priority => self.mark(id, AbortCause::Conflict { with }),
                (Some((by, _)), _) => return Err(RequestError::Locked { by }),
                (None, Err(cause)) => self.mark(id, cause),
                (None, Ok(())) if prepare.decides() => Vote::Decided(self.commit(prepare, now_ms)),
                (None, Ok(())) => self.promise(prepare, now_ms),
            },
        };
        Ok(TransactionAnswer::Vote(vote))
    }

    fn mark(&mut self, id: TransactionId, cause: AbortCause) -> Vote {
        self.records.insert(id, Record::Refused(cause));
        Vote::Refused(cause)
    }

    fn promise(&mut self, prepare: &PrepareRequest, now_ms: u64) -> Vote {
        let version = Version(self.index);
        let held = Prepared {
            fingerprint: prepare.fingerprint,
            priority: prepare.priority,
            home: prepare.home,
            part: prepare.part.clone(),
            version,
            at_ms: now_ms,
            heard_ms: now_ms,
        };
        self.records.insert(prepare.id, Record::Prepared(Box::new(held)));
        Vote::Prepared { version }
    }

    pub fn decide(&mut self, decide: &Decide, now_ms: u64) -> Outcome {
        let id = decide.id;
        let group = self.me.group;
        let foreign = match self.records.get(&id) {
            Some(Record::Prepared(held)) => Some(held.fingerprint),
            Some(Record::Resolved(fingerprint, _)) => Some(*fingerprint),
            _ => None,
        };
        if let Some(held) = foreign {
            return match decide.fingerprint {
                Some(asked) if asked != held => {
                    Ok(TransactionAnswer::Decision(Decision::Aborted(AbortCause::NotPrepared { group })))
                }
                _ => Err(invalid("another group is the home group")),
            };
        }
        let decision = match self.records.get(&id).cloned() {
            Some(Record::Committed { fingerprint, parts, .. }) => Decision::Committed { fingerprint, parts },
            Some(Record::Aborted(cause) | Record::Refused(cause)) => Decision::Aborted(cause),
            _ if self.is_past(id, now_ms) => Decision::Aborted(AbortCause::Expired),
            _ => self.abort(id, decide.cause),
        };
        Ok(TransactionAnswer::Decision(decision))
    }

    fn commit(&mut self, prepare: &PrepareRequest, now_ms: u64) -> Decision {
        let (id, fingerprint, participant, version) = (prepare.id, prepare.fingerprint, self.me, Version(self.index));
        let mut parts = prepare.votes.clone();
        parts.push(CommittedPart { participant, version });
        parts.sort();
        let decision = Decision::Committed { fingerprint, parts: parts.clone() };
        self.record_decision(id, &decision);
        self.write(id, fingerprint, &prepare.part, version);
        let committed = Record::Committed { fingerprint, parts, unresolved: true, at_ms: now_ms };
        self.records.insert(id, committed);
        decision
    }

    fn abort(&mut self, id: TransactionId, cause: AbortCause) -> Decision {
        let decision = Decision::Aborted(cause);
        self.record_decision(id, &decision);
        self.records.insert(id, Record::Aborted(cause));
        decision
    }

    pub fn resolve(&mut self, resolution: &Resolution, now_ms: u64) -> Resolved {
        let id = resolution.id;
        let record = self.records.get(&id).cloned();
        match (record, resolution.verdict) {
            (Some(Record::Prepared(held)), Verdict::Commit(fingerprint)) if held.fingerprint == fingerprint => {
                self.write(id, fingerprint, &held.part, held.version);
                self.records.insert(id, Record::Resolved(fingerprint, held.version));
                Resolved::Now
            }
            (Some(Record::Prepared(_)), Verdict::Commit(_)) => {
                let group = self.me.group;
                self.records.insert(id, Record::Refused(AbortCause::NotPrepared { group }));
                Resolved::Now
            }
            (Some(Record::Prepared(held)), Verdict::Abort { of: Some(of), .. }) if held.fingerprint != of => {
                Resolved::Nothing
            }
            (Some(Record::Prepared(_)), Verdict::Abort { cause, .. }) => {
                self.records.insert(id, Record::Refused(cause));
                Resolved::Now
            }
            (None, Verdict::Abort { cause, .. }) => {
                if !self.is_past(id, now_ms) {
                    self.records.insert(id, Record::Refused(cause));
                }
                Resolved::Nothing
            }
            (None, Verdict::Commit(_)) => Resolved::Nothing,
            (Some(_), _) => Resolved::Before,
        }
    }

    pub fn forget(&mut self, id: TransactionId) {
        if let Some(Record::Committed { unresolved, .. }) = self.records.get_mut(&id) {
            *unresolved = false;
        }
    }

    pub fn look_up(&self, id: TransactionId, now_ms: u64) -> Result<TransactionState, RequestError> {
        Ok(match self.records.get(&id) {
            Some(Record::Committed { fingerprint, parts, .. }) => {
                TransactionState::Decided(Decision::Committed { fingerprint: *fingerprint, parts: parts.clone() })
            }
            Some(Record::Aborted(cause) | Record::Refused(cause)) => {
                TransactionState::Decided(Decision::Aborted(*cause))
            }
            Some(Record::Prepared(held)) => TransactionState::Promised { home: held.home },
            Some(Record::Resolved(..)) => return Err(invalid("another group is the home group")),
            None if self.is_past(id, now_ms) => TransactionState::Expired,
            None => TransactionState::NotSeen,
        })
    }

    /// Returns the transactions with an intent on a key that `is_read` selects.
    pub fn intents(&self, is_read: impl Fn(&Bytes) -> bool) -> Vec<(TransactionId, &Prepared)> {
        let records = self.records.iter();
        let held = records.filter_map(|(id, record)| match record {
            Record::Prepared(held) => Some((*id, &**held)),
            _ => None,
        });
        held.filter(|(_, held)| held.part.writes.iter().any(|write| is_read(&write.key))).collect()
    }

    pub fn value(&self, key: &Bytes) -> Observed {
        let (version, value) = self.values.get(key).cloned().unwrap_or_default();
        observed(version, value)
    }

    pub fn validate(&self, reads: &[ReadCheck], ranges: &[RangeCheck]) -> Validation {
        let intents = self.intents(|key| reads.iter().any(|check| check.key == *key) || covers(ranges, key));
        if !intents.is_empty() {
            let seen = intents.into_iter().map(|(id, held)| IntentSeen { id, home: held.home });
            return Validation::Intents(seen.collect());
        }
        self.first_invalid(reads, ranges).map_or(Validation::Valid, |read| Validation::Invalidated { read })
    }
}

pub fn observed(version: Version, value: Option<Bytes>) -> Observed {
    let value = value.map(|value| VersionedValue { value, version, expires_at_ms: 0 });
    Observed { version, value }
}

/// Returns the value that the key would have if the intent were committed.
pub fn intended(held: &Prepared, key: &Bytes) -> Option<Observed> {
    let write = held.part.writes.iter().find(|write| write.key == *key)?;
    let value = write.mutation.value().cloned();
    Some(observed(held.version, value))
}

fn covers(ranges: &[RangeCheck], key: &[u8]) -> bool {
    ranges.iter().any(|check| check.range.contains(key))
}

fn collide(held: &Part, wanted: &Part) -> bool {
    writes_into(held, wanted) || writes_into(wanted, held)
}

/// Whether `writer` writes a key that `other` reads, tests or writes.
fn writes_into(writer: &Part, other: &Part) -> bool {
    writer.writes.iter().any(|write| {
        other.reads.iter().any(|read| read.key == write.key)
            || other.conditions.iter().any(|condition| condition.key == write.key)
            || other.writes.iter().any(|theirs| theirs.key == write.key)
            || covers(&other.ranges, &write.key)
    })
}

/// Builds the answer to a read. `met_intents` is true if the group looked up intents on these keys.
pub fn values(observed: Vec<Observed>, ranges: Vec<ObservedRange>, met_intents: bool) -> TransactionAnswer {
    TransactionAnswer::Observations(Observations { observed, ranges, met_intents })
}
