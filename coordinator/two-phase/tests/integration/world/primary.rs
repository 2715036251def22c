//! What the primary of a group does besides applying commands: it finishes transactions without their coordinator, and
//! looks up the intents that a read has found. The simulation of whole nodes runs the production code for these tasks.

use super::replica::{Operation, Replica, Response, place, resolve};
use super::shared::{Shared, hash};
use super::{Flight, Source, World, show};
use bytes::Bytes;
use fulcrum_two_phase::CallId;
use fulcrum_types::{
    Answer, ClusterVersion, CutAnswer, Decision, RequestError, Tally, TransactionAnswer, TransactionId,
    TransactionOperation, in_doubt,
};

/// The timeouts of a primary, in milliseconds.
const IN_DOUBT_TIMEOUT: u64 = in_doubt::IN_DOUBT_TIMEOUT.as_millis() as u64;
const IN_DOUBT_MAX: u64 = in_doubt::IN_DOUBT_MAX.as_millis() as u64;
const RESEND_COMMIT_AFTER: u64 = in_doubt::RESEND_COMMIT_AFTER.as_millis() as u64;
const CALL_TIMEOUT: u64 = 500;

#[derive(Clone)]
pub struct Group {
    pub replica: Shared<Replica>,
    /// The replica as it was at the pause of the current cut.
    pub pin: Option<Shared<Replica>>,
    pub up: bool,
    /// How far the group's replicated time is ahead of the simulation's clock, in milliseconds.
    pub ahead_ms: u64,
    tracked: Vec<TrackedTransaction>,
}

/// The primary's memory of an open transaction.
#[derive(Clone)]
struct TrackedTransaction {
    id: TransactionId,
    since_ms: u64,
    heartbeat_ms: u64,
    /// A bit for each group that has confirmed the commit.
    confirmed: u64,
    is_in_doubt: bool,
    /// The votes that the calls in flight have found.
    tally: Option<Shared<Tally>>,
}

impl TrackedTransaction {
    fn take_unasked(&mut self) -> Vec<u64> {
        let groups = self.tally.as_mut().map(|tally| tally.change(None, || 0, Tally::take_unasked));
        groups.into_iter().flatten().map(|participant| participant.group.0).collect()
    }
}

impl Group {
    pub fn new(number: u64, max_age_ms: u64, version: ClusterVersion) -> Self {
        let replica = Shared::new(Replica::new(number, max_age_ms, version));
        Self { replica, pin: None, up: true, ahead_ms: 0, tracked: Vec::new() }
    }

    /// Omits the timers, because the exhaustive search lets them expire at any time.
    pub fn key(&self) -> u64 {
        let mut confirmed = 0;
        for tracked in &self.tracked {
            confirmed ^=
                hash(&[tracked.id.sequence.0, tracked.confirmed, tracked.tally.as_ref().map_or(0, Shared::key)]);
        }
        hash(&[self.replica.key(), self.pin.as_ref().map_or(0, Shared::key), self.ahead_ms, confirmed])
    }

    fn tracked(&mut self, id: TransactionId) -> Option<&mut TrackedTransaction> {
        self.tracked.iter_mut().find(|tracked| tracked.id == id)
    }

    /// Tracks exactly the open transactions.
    fn track(&mut self, now_ms: u64) {
        let open = &self.replica.open;
        self.tracked.retain(|tracked| {
            open.iter().any(|open| (open.id, open.tally.is_some()) == (tracked.id, tracked.is_in_doubt))
        });
        for open in open {
            if self.tracked.iter().all(|tracked| tracked.id != open.id) {
                self.tracked.push(TrackedTransaction {
                    id: open.id,
                    since_ms: now_ms,
                    heartbeat_ms: now_ms,
                    confirmed: 0,
                    is_in_doubt: open.tally.is_some(),
                    tally: None,
                });
            }
        }
    }
}

impl World {
    pub fn group(&mut self, number: u64) -> &mut Group {
        self.groups.get_mut(&number).expect("the group must exist")
    }

    /// Executes an operation at a group.
    pub(super) fn execute(&mut self, number: u64, operation: &Shared<Operation>) -> Shared<Response> {
        let now_ms = self.now_ms;
        let Some(group) = self.groups.get_mut(&number).filter(|group| group.up) else {
            return Response::failed(RequestError::NotReady);
        };
        let known_faults = group.replica.history.broken.len();
        let response = super::execute(&self.cache, &mut group.replica, operation, now_ms + group.ahead_ms);
        self.broken.extend_from_slice(&group.replica.history.broken[known_faults..]);
        group.track(now_ms);

        match (&**operation, &response.result) {
            (Operation::Transaction(TransactionOperation::Heartbeat(ids)), _) => {
                let alive = group.tracked.iter_mut().filter(|tracked| ids.contains(&tracked.id));
                alive.for_each(|tracked| tracked.heartbeat_ms = now_ms);
            }
            // A repeated pause has a later index, and pins nothing.
            (_, Ok(Answer::Cut(CutAnswer::Paused(paused))))
                if self.cut.is_some() && paused.point.position.index.0 == response.index =>
            {
                group.pin = Some(group.replica.clone());
            }
            _ if !response.intents.is_empty() => return self.with_committed_intents(&response),
            _ => {}
        }
        response
    }

    /// Looks up the intents of a read at their participants. Committed ones replace the old values.
    fn with_committed_intents(&mut self, response: &Response) -> Shared<Response> {
        let mut response = response.clone();
        for (position, intent) in std::mem::take(&mut response.intents) {
            let look_up = Shared::new(Operation::Transaction(TransactionOperation::LookUp(intent.id)));
            let mut tally = Tally::new(intent.home, None);
            while tally.state().is_none() {
                for group in tally.take_unasked() {
                    let answer = self.execute(group.group.0, &look_up);
                    let Ok(Answer::Transaction(TransactionAnswer::State(state))) = &answer.result else {
                        return Response::failed(RequestError::Locked { by: intent.id });
                    };
                    tally.count(group, state.clone());
                }
            }
            if matches!(tally.decision(), Some(Decision::Committed { fingerprint, .. }) if fingerprint == intent.fingerprint)
            {
                response.merge(position, intent);
            }
        }
        Shared::new(response)
    }

    /// Whether a group can seal the slot of `key` now.
    pub fn can_split(&self, number: u64, key: &Bytes) -> bool {
        let group = &self.groups[&number];
        let seal = Shared::new(Operation::Seal(key.clone(), self.groups.len() as u64 + 1));
        super::execute(&self.cache, &mut group.replica.clone(), &seal, self.now_ms + group.ahead_ms).result.is_ok()
    }

    /// Gives the slot of `key` to a new group, with the next number. Locks in that slot prevent it.
    pub fn split(&mut self, parent: u64, key: &Bytes) {
        let child = self.groups.len() as u64 + 1;
        if !self.can_split(parent, key) {
            return self.note(|| format!("g{parent} cannot seal a slot with locks"));
        }
        self.note(|| format!("g{parent} gives {} to g{child}", key.escape_ascii()));
        self.execute(parent, &Shared::new(Operation::Seal(key.clone(), child)));
        self.groups.insert(child, Group { tracked: Vec::new(), ..self.groups[&parent].clone() });
        for number in [child, parent] {
            self.execute(number, &Shared::new(Operation::Settle(key.clone(), number)));
        }
    }

    /// Replaces the primary of a group. The new one knows only the store, and receives no responses to earlier calls.
    pub fn fail_over(&mut self, number: u64) {
        self.note(|| format!("g{number} fails over"));
        for flight in &mut self.flights {
            flight.is_copy |= matches!(flight.from, Source::Group(from, _) if from == number);
        }
        self.group(number).tracked.clear();
        self.execute(number, &Shared::new(Operation::Restart));
    }

    /// Appends an entry that removes expired records, if there are any.
    pub(super) fn sweep(&mut self, number: u64) {
        let group = &self.groups[&number];
        if group.replica.next_expiry_ms <= self.now_ms + group.ahead_ms {
            self.execute(number, &Shared::new(Operation::Sweep));
        }
    }

    /// Starts the calls that a group makes when transactions have been in doubt or unresolved for too long.
    pub(super) fn check_timeouts(&mut self, number: u64) {
        for open in self.groups[&number].replica.open.clone() {
            let Some(tracked) = self.group(number).tracked(open.id) else { continue };
            let due_ms = if open.tally.is_some() {
                (tracked.heartbeat_ms + IN_DOUBT_TIMEOUT).min(tracked.since_ms + IN_DOUBT_MAX)
            } else {
                tracked.since_ms + RESEND_COMMIT_AFTER
            };
            if self.now_ms >= due_ms && self.can_recover(number, open.id) {
                self.recover(number, open.id);
            }
        }
    }

    /// Whether a group has a primary, and no call about this transaction in flight.
    pub fn can_recover(&self, number: u64, id: TransactionId) -> bool {
        let is_asking = self.flights.iter().any(|flight| !flight.is_copy && flight.from == Source::Group(number, id));
        self.groups[&number].up && !is_asking
    }

    /// Lets a group close the votes of a transaction in doubt, or send an unresolved commit to the groups that need it.
    pub fn recover(&mut self, number: u64, id: TransactionId) {
        let group = self.group(number);
        let Some(open) = group.replica.open.iter().find(|open| open.id == id).cloned() else { return };
        let Some(tracked) = group.tracked(id) else { return };
        tracked.tally = open.tally;
        let mut groups = tracked.take_unasked();
        groups.extend(open.to.into_iter().filter(|to| tracked.confirmed & (1 << to) == 0));
        self.call_groups(number, id, groups, &open.call);
    }

    fn call_groups(&mut self, number: u64, id: TransactionId, groups: Vec<u64>, call: &Shared<Operation>) {
        for to in groups {
            self.note(|| format!("g{number} asks g{to} to {}", show::operation(call)));
            let deadline_ms = self.now_ms + CALL_TIMEOUT;
            self.flights.push(Flight::new(Source::Group(number, id), CallId(0), to, call.clone(), deadline_ms));
        }
    }

    /// Handles the response of group `from` to a call of [`World::recover`].
    pub(super) fn group_answered(&mut self, number: u64, id: TransactionId, from: u64, response: &Response) {
        let group = self.group(number);
        let Some(open) = group.replica.open.iter().find(|open| open.id == id && group.up).cloned() else { return };
        match &response.result {
            Ok(Answer::Transaction(TransactionAnswer::State(state))) => {
                let Some(tracked) = group.tracked(id) else { return };
                let Some(tally) = &mut tracked.tally else { return };
                tally.change(None, || 0, |tally| tally.count(place(from), state.clone()));
                let Some(decision) = tally.decision() else {
                    let groups = tracked.take_unasked();
                    return self.call_groups(number, id, groups, &open.call);
                };
                self.situations.push(match &decision {
                    Decision::Committed { parts, .. } if parts.is_empty() => "commit after doubt",
                    Decision::Committed { .. } => "commit by closed votes",
                    Decision::Aborted(_) => "abort after doubt",
                });
                self.execute(number, &resolve(id, decision));
            }
            Ok(Answer::Transaction(TransactionAnswer::Resolved(_))) => {
                let Some(tracked) = group.tracked(id) else { return };
                tracked.confirmed |= 1 << from;
                if open.to.iter().all(|to| tracked.confirmed & (1 << to) != 0) {
                    self.situations.push("commit resent");
                    self.execute(number, &Shared::new(Operation::Transaction(TransactionOperation::Forget(vec![id]))));
                }
            }
            _ => {}
        }
    }
}
