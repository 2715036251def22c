//! Counts the crash points that a run has covered, by row of the table in `docs/design/transactions.md`. The row
//! depends on the step that a transaction had reached when its coordinator or a primary crashed. The step is derived
//! from the groups' records rather than from the state of the crashed process.

use crate::sim::world::World;
use fulcrum_two_phase::{Effect, Input, Shape};
use fulcrum_types::{GroupId, NodeId, Operation, Participant, TransactionId, TransactionOperation, Verdict};
use std::collections::BTreeSet;

/// The progress of a multi-group transaction in one incarnation of a coordinator.
#[derive(Clone, Debug)]
pub struct CommitProgress {
    home: Participant,
    others: Vec<Participant>,
    prepares: usize,
    asked: Option<bool>,
    answered: bool,
    forgotten: bool,
    request: fulcrum_two_phase::RequestId,
}

/// The crash points, one for each row of the table in `docs/design/transactions.md`. The report prints all of them,
/// including those that the run never reached.
pub const ROWS: [&str; 19] = [
    "C1 before any prepare",
    "C2 some prepares sent",
    "C3 all prepared",
    "C4 commit asked, not recorded",
    "C5 recorded, not answered",
    "C6 answered, nothing resolved",
    "C7 some resolved",
    "C8 all resolved, not forgotten",
    "C9 abort asked, not recorded",
    "P1 prepare not ordered",
    "P2 prepare ordered, not committed",
    "P3 prepared, not answered",
    "P4 prepared, not resolved",
    "P5 resolve ordered, not committed",
    "P6 resolved, not answered",
    "H1 decision not ordered",
    "H2 decision ordered, not committed",
    "H3 decided, not answered",
    "H4 not forgotten",
];

impl World {
    /// Registers a transaction that a coordinator has received.
    pub(super) fn follow(&mut self, number: usize, input: &Input) {
        let Input::Commit { plan, request, .. } = input else {
            return;
        };
        let groups = plan.parts.iter().map(|part| part.participant.group).collect();
        // After a slot move, a repeated one-group commit can span several groups.
        if plan.shape() == Shape::Spanning || (plan.shape() == Shape::OneGroup && self.plan.moves.is_some()) {
            let records = &mut self.watch.records;
            records.begin(plan.id, plan.fingerprint, plan.home.group, groups, self.now);
        }
        if plan.shape() != Shape::Spanning {
            return;
        }
        let all = plan.parts.iter().map(|part| part.participant);
        let followed = CommitProgress {
            home: plan.home,
            others: all.filter(|participant| *participant != plan.home).collect(),
            prepares: 0,
            asked: None,
            answered: false,
            forgotten: false,
            request: *request,
        };
        self.transactions.coordinators[number].follows.entry(plan.id).or_insert(followed);
    }

    /// Records an effect of a coordinator.
    pub(super) fn note_effect(&mut self, number: usize, effect: &Effect) {
        let follows = &mut self.transactions.coordinators[number].follows;
        match effect {
            Effect::Call { operation, .. } => match operation {
                TransactionOperation::Prepare(prepare) => {
                    if let Some(followed) = follows.get_mut(&prepare.id) {
                        if prepare.decides() { followed.asked = Some(true) } else { followed.prepares += 1 }
                    }
                }
                TransactionOperation::Decide(decide) => {
                    if let Some(followed) = follows.get_mut(&decide.id) {
                        followed.asked = Some(false);
                    }
                }
                TransactionOperation::Forget(ids) => {
                    for id in ids {
                        if let Some(followed) = follows.get_mut(id) {
                            followed.forgotten = true;
                        }
                    }
                }
                _ => {}
            },
            Effect::Reply { request, .. } => {
                for followed in follows.values_mut().filter(|followed| followed.request == *request) {
                    followed.answered = true;
                }
            }
            Effect::Observed(_) => {}
        }
    }

    /// Counts the crash points of the transactions of a coordinator that is about to crash.
    pub(super) fn note_rows_of_coordinator(&mut self, number: usize) {
        let rows: Vec<_> = self.transactions.coordinators[number]
            .follows
            .iter()
            .filter_map(|(id, followed)| self.row_of(*id, followed))
            .collect();
        rows.into_iter().for_each(|row| self.record.row(row));
    }

    fn row_of(&self, id: TransactionId, followed: &CommitProgress) -> Option<&'static str> {
        let recorded = |at: &Participant| self.watch.records.verdict(at.group, id);
        match (recorded(&followed.home), followed.asked) {
            (Some(Verdict::Abort { .. }), _) => None,
            (Some(Verdict::Commit(_)), _) if !followed.answered => Some(ROWS[4]),
            (Some(Verdict::Commit(_)), _) => {
                let resolved = followed.others.iter().filter(|other| recorded(other).is_some()).count();
                if resolved == 0 {
                    Some(ROWS[5])
                } else if resolved < followed.others.len() {
                    Some(ROWS[6])
                } else {
                    (!followed.forgotten).then_some(ROWS[7])
                }
            }
            (None, Some(false)) => Some(ROWS[8]),
            (None, Some(true)) => Some(ROWS[3]),
            (None, None) if followed.prepares == 0 => Some(ROWS[0]),
            (None, None) => {
                let mut others = followed.others.iter();
                let all = others.all(|at| self.watch.records.is_prepared(at.group, id));
                Some(ROWS[if all { 2 } else { 1 }])
            }
        }
    }

    /// Counts the transaction crash points of a node that is about to crash. A crash point is the step that a
    /// transaction has reached in a group that the node leads.
    pub(in crate::sim) fn note_rows_of_node(&mut self, node: NodeId) {
        if self.transactions.coordinators.is_empty() {
            return;
        }
        let led = self.primaries().into_iter().filter(|(_, primary)| *primary == node);
        let led: Vec<GroupId> = led.map(|(group, _)| group).collect();
        let Some(running) = &self.hosts[&node].node else {
            return;
        };
        let mut rows = Vec::new();
        let mut asked = BTreeSet::new();
        for (number, call) in self.transactions.group_calls.open() {
            let group = call.to.group;
            if call.at != Some(node) || !led.contains(&group) {
                continue;
            }
            let Operation::Transaction(operation) = &call.operation else {
                continue;
            };
            let taken = self.hosts[&node].has_taken(number);
            let ended = |id| running.verdict_on(group, id).ok().flatten().is_some();
            let prepared = |id| self.watch.records.is_prepared(group, id);
            let decided = |id| match (ended(id), taken) {
                (true, _) => ROWS[17],
                (false, true) => ROWS[16],
                (false, false) => ROWS[15],
            };
            match operation {
                TransactionOperation::Prepare(prepare) if prepare.decides() => rows.push(decided(prepare.id)),
                TransactionOperation::Decide(decide) => rows.push(decided(decide.id)),
                TransactionOperation::Prepare(prepare) => {
                    asked.insert((group, prepare.id));
                    rows.push(match (prepared(prepare.id) || ended(prepare.id), taken) {
                        (true, _) => ROWS[11],
                        (false, true) => ROWS[10],
                        (false, false) => ROWS[9],
                    });
                }
                TransactionOperation::Resolve(all) => rows.extend(all.iter().filter_map(|one| {
                    asked.insert((group, one.id));
                    match (ended(one.id), taken) {
                        (true, _) => Some(ROWS[14]),
                        (false, true) => Some(ROWS[13]),
                        (false, false) => prepared(one.id).then_some(ROWS[12]),
                    }
                })),
                _ => {}
            }
        }
        for group in led {
            let Ok(Some(unfinished)) = running.unfinished(group) else {
                continue;
            };
            let waiting = |(id, _): &&(TransactionId, Participant)| !asked.contains(&(group, *id));
            rows.extend(unfinished.prepared.iter().filter(waiting).map(|_| ROWS[12]));
            rows.extend(unfinished.unresolved.iter().map(|_| ROWS[18]));
        }
        rows.into_iter().for_each(|row| self.record.row(row));
    }
}

/// Returns the name of an operation in reports and scripts.
#[must_use]
pub fn name_of_operation(operation: &TransactionOperation) -> &'static str {
    match operation {
        TransactionOperation::Prepare(prepare) if prepare.decides() => "decide commit",
        TransactionOperation::Decide(_) => "decide abort",
        other => other.name(),
    }
}

/// Returns the name of an effect in reports and scripts.
pub(super) fn name_of(effect: &Effect) -> &'static str {
    match effect {
        Effect::Call { operation, .. } => name_of_operation(operation),
        Effect::Reply { .. } => "answer",
        Effect::Observed(_) => "note",
    }
}
