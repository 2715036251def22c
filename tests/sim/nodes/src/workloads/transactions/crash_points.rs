//! Counts the steps that transactions had reached when their coordinator or a primary crashed. The step is derived from
//! the groups' records rather than from the state of the crashed process.

use super::coordinators::Coordinator;
use crate::world::World;
use fulcrum_node::Node;
use fulcrum_two_phase::{Effect, Plan, RequestId, Schedule, Shape};
use fulcrum_types::{Decision, GroupId, NodeId, Operation, TransactionId, TransactionOperation};

/// A row of the table of crash points in `internals/transactions.md`. The letter names the process that crashes: the
/// coordinator, a participant's primary, or the home group's primary. V is the coordinator of a parallel commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[derive(strum::Display, strum::VariantArray)]
pub enum CrashPoint {
    /// Before any prepare.
    C1,
    /// Some prepares are sent.
    C2,
    /// All other participants are prepared.
    C3,
    /// The commit is requested, but not recorded.
    C4,
    /// The commit is recorded, but the client is not answered.
    C5,
    /// The client is answered, but no participant has resolved.
    C6,
    /// Some participants have resolved.
    C7,
    /// All participants have resolved, but `Forget` is not sent.
    C8,
    /// An abort is requested, but not recorded.
    C9,
    /// In parallel: some participants have voted yes.
    V1,
    /// In parallel: all have voted yes, but none has resolved.
    V2,
    /// In parallel: another participant has resolved, but the home group has not.
    V3,
    /// The prepare is not in the log.
    P1,
    /// The prepare is not committed.
    P2,
    /// The prepare is not answered.
    P3,
    /// The transaction is prepared.
    P4,
    /// The resolve is not committed.
    P5,
    /// The resolve is not answered.
    P6,
    /// The decision is not in the log.
    H1,
    /// The decision is not committed.
    H2,
    /// The decision is not answered.
    H3,
    /// Before `Forget`.
    H4,
}

/// The decision that a coordinator has requested from the home group.
#[derive(Clone, Copy, Debug)]
enum Requested {
    Nothing,
    Commit,
    Abort,
}

/// The progress of a multi-group transaction in one incarnation of a coordinator.
#[derive(Clone, Debug)]
pub(super) struct CommitProgress {
    request: RequestId,
    home: GroupId,
    others: Vec<GroupId>,
    has_sent_prepare: bool,
    is_parallel: bool,
    requested: Requested,
    is_answered: bool,
    is_forgotten: bool,
}

impl Coordinator {
    /// Updates the progress of the transactions that an effect concerns.
    pub(super) fn track_effect(&mut self, effect: &Effect) {
        match effect {
            Effect::Call { operation, .. } => self.track_call(operation),
            Effect::Reply { request, .. } => {
                for progress in self.commits.values_mut().filter(|progress| progress.request == *request) {
                    progress.is_answered = true;
                }
            }
            Effect::Observed(_) => {}
        }
    }

    fn track_call(&mut self, operation: &TransactionOperation) {
        let mut update = |id: TransactionId, change: fn(&mut CommitProgress)| {
            self.commits.entry(id).and_modify(change);
        };
        match operation {
            TransactionOperation::Prepare(prepare) if prepare.decides() => {
                update(prepare.id, |progress| progress.requested = Requested::Commit);
            }
            TransactionOperation::Prepare(prepare) => update(prepare.id, |progress| progress.has_sent_prepare = true),
            TransactionOperation::Close(close) => update(close.id, |progress| progress.requested = Requested::Abort),
            TransactionOperation::Forget(ids) => {
                for id in ids {
                    update(*id, |progress| progress.is_forgotten = true);
                }
            }
            _ => {}
        }
    }
}

impl World {
    /// Registers a commit that a coordinator passes to its core.
    pub(super) fn track_commit(&mut self, number: usize, request: RequestId, plan: &Plan) {
        // Runs with applications do not observe the records.
        if self.plan.applications {
            return;
        }

        let home = plan.home.group;
        let groups = || plan.parts.iter().map(|planned| planned.participant.group);
        // After a split, a repeated one-group commit can span several groups.
        if plan.shape() == Shape::Spanning || (plan.shape() == Shape::OneGroup && self.plan.splits.is_some()) {
            self.invariants.records.begin(plan.id, plan.fingerprint, home, groups().collect(), self.now);
        }
        if plan.shape() != Shape::Spanning {
            return;
        }

        self.transactions.coordinators[number].commits.entry(plan.id).or_insert_with(|| CommitProgress {
            request,
            home,
            others: groups().filter(|group| *group != home).collect(),
            has_sent_prepare: false,
            is_parallel: plan.schedule == Schedule::Parallel && plan.allows_parallel(),
            requested: Requested::Nothing,
            is_answered: false,
            is_forgotten: false,
        });
    }

    /// Counts the crash points of the transactions of a coordinator that is about to crash.
    pub(super) fn count_crash_points_of_coordinator(&mut self, number: usize) {
        for (id, progress) in &self.transactions.coordinators[number].commits {
            if let Some(point) = self.crash_point_of_commit(*id, progress) {
                self.record.count(point);
            }
        }
    }

    fn crash_point_of_commit(&self, id: TransactionId, progress: &CommitProgress) -> Option<CrashPoint> {
        let records = &self.invariants.records;
        let resolved = progress.others.iter().filter(|group| records.decision(**group, id).is_some()).count();
        let are_prepared = progress.others.iter().all(|group| records.is_prepared(*group, id));

        match (records.decision(progress.home, id), progress.requested) {
            (Some(Decision::Aborted(_)), _) => None,
            (Some(_), _) if !progress.is_answered => Some(CrashPoint::C5),
            (Some(_), _) if resolved == 0 => Some(CrashPoint::C6),
            (Some(_), _) if resolved < progress.others.len() => Some(CrashPoint::C7),
            (Some(_), _) => (!progress.is_forgotten).then_some(CrashPoint::C8),
            (None, Requested::Abort) => Some(CrashPoint::C9),
            (None, Requested::Commit) => Some(CrashPoint::C4),
            (None, Requested::Nothing) if !progress.has_sent_prepare => Some(CrashPoint::C1),
            (None, Requested::Nothing) if progress.is_parallel => {
                let has_all_votes = are_prepared && records.is_prepared(progress.home, id);
                Some(match (has_all_votes, resolved) {
                    (false, _) => CrashPoint::V1,
                    (true, 0) => CrashPoint::V2,
                    (true, _) => CrashPoint::V3,
                })
            }
            (None, Requested::Nothing) if are_prepared => Some(CrashPoint::C3),
            (None, Requested::Nothing) => Some(CrashPoint::C2),
        }
    }

    /// Counts the crash points in the groups that a node leads, just before it crashes.
    pub(crate) fn count_crash_points_of_node(&mut self, node: NodeId) {
        let host = &self.hosts[&node];
        let Some(running) = host.node.as_ref().filter(|_| self.plan.transactions.is_some()) else { return };
        for (group, _) in self.primaries().into_iter().filter(|(_, primary)| *primary == node) {
            let mut points = Vec::new();
            for (number, call) in self.group_calls.in_flight() {
                if let Operation::Transaction(operation) = &call.operation
                    && (call.node, call.to.group) == (Some(node), group)
                {
                    points.extend(self.crash_points_of_call(running, group, operation, host.has_taken(number)));
                }
            }

            let unfinished = self.unfinished_at(group, node).unwrap_or_default();
            let has_call = |id| points.iter().any(|(other, _)| *other == id);
            let waiting = unfinished.prepared.iter().filter(|(id, _)| !has_call(*id)).map(|_| CrashPoint::P4);
            let unresolved = unfinished.unresolved.iter().map(|_| CrashPoint::H4);
            for point in points.iter().map(|(_, point)| *point).chain(waiting).chain(unresolved) {
                self.record.count(point);
            }
        }
    }

    /// Returns the crash point of each transaction in a call. `is_taken` says whether the node has begun to execute it.
    fn crash_points_of_call(
        &self,
        node: &Node,
        group: GroupId,
        operation: &TransactionOperation,
        is_taken: bool,
    ) -> Vec<(TransactionId, CrashPoint)> {
        use CrashPoint::*;
        let has_ended = |id| node.decision_on(group, id).ok().flatten().is_some();
        let is_prepared = |id| self.invariants.records.is_prepared(group, id);
        let select = |id, is_applied: bool, [waiting, taken, applied]: [CrashPoint; 3]| match (is_applied, is_taken) {
            (true, _) => (id, applied),
            (false, true) => (id, taken),
            (false, false) => (id, waiting),
        };

        match operation {
            TransactionOperation::Prepare(prepare) if prepare.decides() => {
                vec![select(prepare.id, has_ended(prepare.id), [H1, H2, H3])]
            }
            TransactionOperation::Close(close) => vec![select(close.id, has_ended(close.id), [H1, H2, H3])],
            TransactionOperation::Prepare(prepare) => {
                vec![select(prepare.id, is_prepared(prepare.id) || has_ended(prepare.id), [P1, P2, P3])]
            }
            TransactionOperation::Resolve(resolutions) => {
                let ids = resolutions.iter().map(|resolution| resolution.id);
                let points = ids.map(|id| select(id, has_ended(id), [P4, P5, P6]));
                points.filter(|(id, point)| *point != P4 || is_prepared(*id)).collect()
            }
            _ => Vec::new(),
        }
    }
}

/// Returns the name of an effect in scripts.
pub(super) fn name_of_effect(effect: &Effect) -> &'static str {
    match effect {
        Effect::Call { operation: TransactionOperation::Prepare(prepare), .. } if prepare.decides() => "decide commit",
        Effect::Call { operation, .. } => operation.name(),
        Effect::Reply { .. } => "answer",
        Effect::Observed(_) => "observation",
    }
}
