//! Transaction tests on one or two state machines: all commands, their repetition, and the anomalies that isolation
//! forbids.

mod anomalies;
mod commands;
mod cuts;
mod fencing;
mod increments;
mod ranges;
mod recent;
mod records;

use super::*;
use crate::kv::state_machine::{Command, TransactionEvent};
use fulcrum_types::{
    AbortCause, Close, CommittedPart, Decision, Fingerprint, KeyCondition, KeyWrite, LockPurpose, Part, Participant,
    PlanOutline, PrepareRequest, Priority, ReadCheck, Resolution, Resolved, Transact, TransactionAnswer, TransactionId,
    TransactionState, Vote,
};

/// The replicated time at which the tests apply most commands.
pub(super) const T: u64 = 1_000_000;
const MAX_AGE: u64 = 30_000;

pub(super) fn here() -> Participant {
    participant(GROUP.0)
}

pub(super) fn elsewhere() -> Participant {
    participant(77)
}

fn participant(group: u64) -> Participant {
    Participant::new(1, group)
}

/// Returns the id of a transaction that began `n` ms after `T`. A smaller `n` gives an older transaction.
pub(super) fn id(n: u64) -> TransactionId {
    TransactionId::new(T + n, 1, n)
}

pub(super) fn fingerprint(id: TransactionId) -> Fingerprint {
    Fingerprint(u128::from(id.sequence.0) + 1000)
}

#[derive(Clone, Default)]
pub(super) struct Wanted(pub(super) Part);

/// Starts to build the part of a transaction in one group.
pub(super) fn part() -> Wanted {
    Wanted::default()
}

impl Wanted {
    pub(super) fn put(mut self, key: &'static str, value: &'static str) -> Self {
        let mutation = put(key, value).mutation;
        self.0.writes.push(KeyWrite::new(key, mutation));
        self
    }

    pub(super) fn put_for(mut self, key: &'static str, value: &'static str, ms: u64) -> Self {
        let mutation = put_for(key, value, ms).mutation;
        self.0.writes.push(KeyWrite::new(key, mutation));
        self
    }

    pub(super) fn delete(mut self, key: &'static str) -> Self {
        self.0.writes.push(KeyWrite::new(key, Mutation::Delete));
        self
    }

    /// Adds a read of the key at this version. 0 means that the key never existed.
    pub(super) fn read(mut self, key: &'static str, version: u64) -> Self {
        self.0.reads.push(ReadCheck { key: key.into(), version: Version(version), exists: version > 0 });
        self
    }

    pub(super) fn only_if(mut self, key: &'static str, condition: Condition) -> Self {
        self.0.conditions.push(KeyCondition { key: key.into(), condition });
        self
    }
}

pub(super) fn prepare_at(id: TransactionId, home: Participant, wanted: Wanted) -> PrepareRequest {
    PrepareRequest {
        id,
        priority: Priority(id),
        fingerprint: fingerprint(id),
        home,
        purpose: LockPurpose::Vote(vec![here(), elsewhere()]),
        seen: None,
        votes: if home == here() { vec![yes(elsewhere(), 5)] } else { Vec::new() },
        part: wanted.0,
        is_limited: false,
    }
}

pub(super) fn committed(id: TransactionId, version: u64) -> Decision {
    Decision::Committed { fingerprint: fingerprint(id), parts: vec![yes(here(), version), yes(elsewhere(), 5)] }
}

fn yes(participant: Participant, version: u64) -> CommittedPart {
    CommittedPart::new(participant, Version(version))
}

impl Bench {
    pub(super) fn command(&mut self, time: u64, command: Command) -> ApplyOutcome {
        assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command));
        self.apply(time, Payload::Command(command.encode())).unwrap()
    }

    pub(super) fn prepare_with(
        &mut self,
        time: u64,
        request: PrepareRequest,
        give_way: Option<TransactionId>,
    ) -> ApplyOutcome {
        let request = Box::new(request);
        self.command(time, Command::Prepare { at: here(), request, give_way })
    }

    /// Prepares a part of a transaction whose home group is another group.
    pub(super) fn prepare(&mut self, id: TransactionId, wanted: Wanted) -> ApplyOutcome {
        self.prepare_with(T, prepare_at(id, elsewhere(), wanted), None)
    }

    /// Applies the home group's prepare, which follows all other prepares and commits the transaction.
    fn prepare_home(&mut self, id: TransactionId, wanted: Wanted) -> ApplyOutcome {
        self.prepare_with(T, prepare_at(id, here(), wanted), None)
    }

    pub(super) fn transact(&mut self, time: u64, id: TransactionId, wanted: Wanted) -> ApplyOutcome {
        let request =
            Box::new(Transact { id, priority: Priority(id), fingerprint: fingerprint(id), seen: None, part: wanted.0 });
        self.command(time, Command::Transact { at: here(), request })
    }

    /// Applies a prepare of the home group that carries no votes.
    fn prepare_in_parallel(&mut self, id: TransactionId, wanted: Wanted) -> ApplyOutcome {
        self.prepare_with(T, PrepareRequest { votes: Vec::new(), ..prepare_at(id, here(), wanted) }, None)
    }

    /// Applies a `Close` command, which records a no with `cause` unless the group has voted.
    fn close(&mut self, time: u64, id: TransactionId, cause: AbortCause) -> ApplyOutcome {
        self.command(time, Command::Close(Close { id, cause, home_slot: None }))
    }

    fn resolve(&mut self, time: u64, id: TransactionId, decision: Decision) -> Resolved {
        self.apply_resolution(time, Resolution::new(id, decision))
    }

    fn apply_resolution(&mut self, time: u64, resolution: Resolution) -> Resolved {
        match self.command(time, Command::Resolve(vec![resolution])) {
            ApplyOutcome::Transaction(TransactionAnswer::Resolved(found)) if found.len() == 1 => found[0],
            other => panic!("{other:?}"),
        }
    }

    fn commit(&mut self, id: TransactionId) -> Resolved {
        self.resolve(T, id, Decision::recorded_commit(fingerprint(id)))
    }

    fn abort(&mut self, id: TransactionId) -> Resolved {
        self.apply_resolution(T, abort_of(id, Some(fingerprint(id))))
    }

    /// Returns the version of a key as a transaction sees it.
    fn version(&mut self, key: &'static str) -> u64 {
        let seen = self.machine.observe(&self.store, &Bytes::from(key)).unwrap();
        seen.version.0
    }

    /// Reopens the state machine, which rebuilds its in-memory state from the store.
    fn reopen(&mut self) {
        let (generation, limits) = (self.machine.place.generation, self.machine.limits.clone());
        self.machine = StateMachine::open(&self.store, GROUP, generation, limits, 0).unwrap();
    }

    pub(super) fn checksum(&self) -> u64 {
        self.machine.checksum(&self.store).unwrap()
    }

    fn events(&mut self) -> Vec<TransactionEvent> {
        self.machine.take_events()
    }
}

/// Returns an abort of the transaction with fingerprint `of`. `None` matches any fingerprint.
fn abort_of(id: TransactionId, of: Option<Fingerprint>) -> Resolution {
    let cause = AbortCause::Abandoned;
    of.map_or(Resolution::new(id, Decision::Aborted(cause)), |of| Resolution::abort(id, of, cause))
}

fn voted(vote: Vote) -> ApplyOutcome {
    ApplyOutcome::Transaction(TransactionAnswer::Vote(vote))
}

fn prepared(version: u64) -> ApplyOutcome {
    voted(Vote::Prepared { version: Version(version) })
}

fn refused(cause: AbortCause) -> ApplyOutcome {
    voted(Vote::Refused(cause))
}

fn reported(decision: Decision) -> ApplyOutcome {
    reported_state(TransactionState::Decided(decision))
}

fn reported_state(state: TransactionState) -> ApplyOutcome {
    ApplyOutcome::Transaction(TransactionAnswer::State(state))
}

fn outline(id: TransactionId, home: Participant) -> PlanOutline {
    PlanOutline { fingerprint: fingerprint(id), home, purpose: LockPurpose::Vote(vec![here(), elsewhere()]) }
}

fn in_doubt(id: TransactionId, home: Participant, version: u64) -> TransactionState {
    TransactionState::Prepared { plan: Box::new(outline(id, home)), version: Version(version) }
}

/// The state of a participant that has applied the commit of another home group.
fn resolved(id: TransactionId, version: u64) -> TransactionState {
    TransactionState::Resolved { fingerprint: fingerprint(id), version: Version(version) }
}

fn reported_aborted(cause: AbortCause) -> ApplyOutcome {
    reported(Decision::Aborted(cause))
}

/// Expected result when the home group commits.
fn commits(id: TransactionId, version: u64) -> ApplyOutcome {
    voted(Vote::Decided(committed(id, version)))
}

fn one_group_commit(id: TransactionId, version: u64) -> ApplyOutcome {
    voted(Vote::Decided(Decision::Committed {
        fingerprint: fingerprint(id),
        parts: vec![CommittedPart::new(here(), Version(version))],
    }))
}

fn blocked(by: TransactionId) -> ApplyOutcome {
    ApplyOutcome::Blocked { by }
}
