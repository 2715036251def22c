//! Read locks, and the limited locks of callers that may not write (`internals/transactions.md`).
//!
//! During the load, some reads ask for read locks, and some commits have limited locks. No result may depend on either,
//! so the usual checks apply.
//!
//! After the recovery, a greedy reader tries to lock one key forever, first with commits and then with read locks. Its
//! locks overlap, and its commits claim ever greater ages. The primary must still leave time to the writers.

use crate::environment::time::{MS, SEC, Time, WALL_ORIGIN_MS};
use crate::plan::features::Feature;
use crate::run::situations::Situation;
use crate::world::World;
use crate::world::group_calls::Owner;
use fulcrum_two_phase::{Plan, PlannedRead};
use fulcrum_types::{
    AbortCause, Decision, Epoch, Fingerprint, GroupId, LockPurpose, Mutation, NodeId, Operation, Participant, Priority,
    RequestError, Resolution, TransactionId, TransactionOperation, WriteOp, WriteRequest,
};
use std::collections::VecDeque;

const PROPERTY: &str = "limited locks (time for writers)";
/// The client id of the greedy reader. No other client has it.
const GREEDY_CLIENT: u64 = 9_003;
/// Interval between two requests of the greedy reader.
const STEP: Time = 40 * MS;
/// How long the greedy reader asks for read locks.
const READ_LOCKS_FOR: Time = 3_200 * MS;
/// The lifetime of its read locks, and thus of a turn.
const TURN: Time = SEC;
/// The debt at which a primary still grants limited locks.
const DEBT_ALLOWED: Time = 200 * MS;
/// Allowance for ticks, and for the commits that take and release a lock.
const MARGIN: Time = 400 * MS;
/// Number of steps for which each commit of the greedy reader keeps its lock.
const STEPS_PER_COMMIT: usize = 4;
/// Time limit for a write beside these commits.
const WRITE_WITHIN: Time = 2 * SEC;

impl World {
    /// Asks for read locks beside every third read. The requests race with the read and the commit. Each lock is
    /// released, is broken by a commit, or expires.
    pub(super) fn lock_some_reads(&mut self, reader: TransactionId, parts: &[PlannedRead]) {
        let rng = &mut self.transactions.rng;
        let is_limited = self.plan.has(Feature::LimitedLocks) && rng.percent(50);
        let is_enabled = is_limited || self.plan.has(Feature::ReadLocks);
        if !self.has_load || !is_enabled || !rng.percent(33) {
            return;
        }

        // The claimed age is also the lifetime of the locks.
        let age_ms = if is_limited { rng.one_of(&[0, 0, 2_000]) } else { 0 };
        let priority = Priority(TransactionId { begun_at_ms: reader.begun_at_ms - age_ms, ..reader });
        let id = TransactionId::new(reader.begun_at_ms, !reader.client.0, reader.sequence.0 | 1 << 63);
        let situation = if is_limited { Situation::LimitedReadLocksRequested } else { Situation::ReadLocksRequested };
        self.record.count(situation);

        for part in parts {
            self.send_detached(part.participant, part.lock(id, priority, is_limited));
            if self.transactions.rng.percent(60) {
                self.send_detached(part.participant, PlannedRead::unlock(&[id]));
            }
        }
    }

    /// Limits the locks of half of the commits, in the groups in which they do not write.
    pub(super) fn limit_some_commits(&mut self, plan: &mut Plan) {
        if !self.plan.has(Feature::LimitedLocks) || plan.is_read_only() || !self.transactions.rng.percent(50) {
            return;
        }

        for planned in plan.parts.iter_mut().filter(|planned| planned.part.writes.is_empty()) {
            planned.is_limited = true;
            self.record.count(Situation::LimitedCommit);
        }
    }

    fn send_detached(&mut self, to: Participant, operation: TransactionOperation) {
        self.call_group(Owner::Detached, to, Operation::Transaction(operation), 500 * MS);
    }

    /// Runs the greedy reader in a cluster without faults and load.
    pub(super) fn check_limited_locks(&mut self) {
        // The margins do not allow for the distance between zones.
        if !self.plan.has(Feature::LimitedLocks) || self.plan.has(Feature::Zones) {
            return;
        }

        let mut groups = self.plan.groups.iter().filter_map(|plan| {
            let keys = vec![self.unused_key(plan.group, "locked")?];
            let participant = Participant::new(plan.keyspace, plan.group);
            Some(PlannedRead {
                participant,
                seen: None,
                keys,
                ranges: Vec::new(),
                reservation: None,
                may_be_local: false,
            })
        });
        let (Some(target), Some(other)) = (groups.next(), groups.next()) else { return };

        // A call that guesses the primary could leave a gap between two locks.
        self.group_calls.unknown_primary_percent = 0;
        self.check_limited_commits(&target, other.participant);
        self.check_turns(&target);
    }

    /// Checks that a write succeeds while overlapping limited commits have shared locks on its key.
    fn check_limited_commits(&mut self, target: &PlannedRead, home: Participant) {
        let group = target.participant.group;
        let primary = self.primary_and_epoch(group);
        let mut prepared = VecDeque::new();
        for _ in 0..STEPS_PER_COMMIT {
            self.send_greedy_commit(target, home, &mut prepared);
            self.run_until(self.now + STEP);
        }

        let began = self.now;
        let delete = WriteOp::new(target.keys[0].clone(), Mutation::Delete);
        self.begin_group_call(target.participant, Operation::Write(vec![WriteRequest::new(None, vec![delete])]));
        let mut response = None;
        while response.is_none() && self.now < began + WRITE_WITHIN && self.failure.is_none() {
            self.send_greedy_commit(target, home, &mut prepared);
            response = self.await_group_response(self.now + STEP);
        }
        for id in prepared {
            self.send_detached(target.participant, abort(id));
        }

        // A failover delays the write too.
        let took = self.now - began;
        match response {
            _ if self.primary_and_epoch(group) != primary => {}
            None | Some(Err(RequestError::Locked { .. })) => {
                self.fail(PROPERTY, format!("limited commits have blocked a write in {group} for {} ms", took / MS));
            }
            Some(Ok(_)) if took > DEBT_ALLOWED => self.record.count(Situation::WriteDelayedByLimitedCommits),
            Some(_) => {}
        }
    }

    /// Prepares a commit that is older than all before it. Aborts the oldest of the `prepared` ones.
    fn send_greedy_commit(&mut self, target: &PlannedRead, home: Participant, prepared: &mut VecDeque<TransactionId>) {
        let id = self.greedy_id();
        let priority = Priority(TransactionId::new(0, GREEDY_CLIENT, u64::MAX - self.now));
        let mut prepare = target.lock(id, priority, true);
        if let TransactionOperation::Prepare(request) = &mut prepare {
            request.fingerprint = Fingerprint(self.now.into());
            request.home = home;
            let mut participants = vec![target.participant, home];
            participants.sort_by_key(|participant| participant.group);
            request.purpose = LockPurpose::Vote(participants);
        }
        self.send_detached(target.participant, prepare);

        prepared.push_back(id);
        if prepared.len() > STEPS_PER_COMMIT
            && let Some(oldest) = prepared.pop_front()
        {
            self.send_detached(target.participant, abort(oldest));
        }
    }

    /// Checks that overlapping read locks extend no turn, and leave half of the time to the writers.
    fn check_turns(&mut self, target: &PlannedRead) {
        let group = target.participant.group;
        let Some((primary, epoch)) = self.primary_and_epoch(group) else { return };
        let mut samples = Vec::new();
        for _ in 0..READ_LOCKS_FOR / STEP {
            let id = self.greedy_id();
            self.send_detached(target.participant, target.lock(id, Priority(id), true));
            self.run_until(self.now + STEP);
            samples.push(self.has_greedy_read_locks(group, primary));
        }

        // A new primary starts without a debt.
        if self.failure.is_some() || self.primary_and_epoch(group) != Some((primary, epoch)) {
            return;
        }
        let turns = samples.split(|is_locked| !is_locked).filter(|turn| !turn.is_empty());
        let turns: Vec<Time> = turns.map(|turn| turn.len() as Time * STEP).collect();
        if turns.len() > 1 {
            self.record.count(Situation::TurnsMeasured);
        }
        self.require(PROPERTY, check_turn_lengths(&turns).map_err(|reason| format!("in {group}, {reason}")));
    }

    fn greedy_id(&self) -> TransactionId {
        TransactionId::new(WALL_ORIGIN_MS + self.now / MS + self.ids_ahead_ms(), GREEDY_CLIENT, self.now)
    }

    fn primary_and_epoch(&self, group: GroupId) -> Option<(NodeId, Epoch)> {
        let configuration = self.newest_configuration(group);
        Some((configuration.primary?, configuration.epoch))
    }

    /// Read locks name their own group as their home. A delayed request of the load can have a longer lifetime.
    fn has_greedy_read_locks(&self, group: GroupId, node: NodeId) -> bool {
        let unfinished = self.unfinished_at(group, node).unwrap_or_default();
        unfinished.prepared.iter().any(|(id, home)| id.client.0 == GREEDY_CLIENT && home.group == group)
    }
}

fn abort(id: TransactionId) -> TransactionOperation {
    let decision = Decision::Aborted(AbortCause::Client);
    TransactionOperation::Resolve(vec![Resolution::new(id, decision)])
}

/// Checks the durations of the turns during [`READ_LOCKS_FOR`].
fn check_turn_lengths(turns: &[Time]) -> Result<(), String> {
    if let Some(turn) = turns.iter().find(|turn| **turn > TURN + MARGIN) {
        return Err(format!("a turn lasted {} ms, but its locks last {} ms", turn / MS, TURN / MS));
    }

    // The last turn can begin at the highest debt that the primary allows.
    let locked: Time = turns.iter().sum();
    let free = READ_LOCKS_FOR - locked;
    if locked > free + DEBT_ALLOWED + TURN + MARGIN {
        return Err(format!("read locks left only {} of {} ms to the writers", free / MS, READ_LOCKS_FOR / MS));
    }
    Ok(())
}
