//! Checks a finished simulation: everything that the groups applied, and every response to the clients.

use super::{Asked, Simulation, key, number, value_of};
use crate::world::group::place;
use fulcrum_two_phase::{Plan, Reply};
use fulcrum_types::{CommittedPart, Decision, Fingerprint, Receipt, RequestError, TransactionId, TransactionState};
use std::collections::{BTreeMap, BTreeSet};

impl Simulation {
    fn applied(&self, id: TransactionId, fingerprint: Fingerprint) -> BTreeSet<u64> {
        let groups = self.world.groups.iter();
        let applied = groups.filter(|(_, group)| group.history.applied.contains_key(&(id, fingerprint)));
        applied.map(|(number, _)| *number).collect()
    }

    pub(super) fn judge(&mut self) {
        let groups = self.world.groups.values_mut();
        self.broken.extend(groups.flat_map(|group| group.history.broken.drain(..)));
        let mut broken = Vec::new();
        let plans: BTreeMap<_, _> = self.plans.iter().map(|plan| ((plan.id, plan.fingerprint), plan)).collect();
        for plan in plans.values() {
            let applied = self.applied(plan.id, plan.fingerprint);
            let all: BTreeSet<_> = plan.parts.iter().map(|planned| planned.participant.group.0).collect();
            if !applied.is_empty() && applied != all {
                broken.push(format!("{} was applied only in groups {applied:?} of {all:?}", plan.id));
            }
        }
        for (request, result) in &self.world.reported {
            let Some(known) = self.requests.get(request) else {
                continue;
            };
            match &known.asked {
                Asked::Commit(plan) => broken.extend(self.judge_commit(plan, result)),
                Asked::Look(id, group) => broken.extend(self.judge_look_up(*id, *group, result)),
                Asked::Values { .. } | Asked::Validity(_) => {}
            }
        }
        broken.extend(self.unanswered());
        broken.extend(self.judge_counters());
        self.broken.extend(broken);
        self.figures.crashes = std::mem::take(&mut self.world.crashes);
    }

    fn judge_commit(&self, plan: &Plan, result: &Result<Reply, RequestError>) -> Option<String> {
        let id = plan.id;
        let applied = self.applied(id, plan.fingerprint);
        match result {
            Ok(Reply::Committed { parts, receipts, .. }) => self.judge_parts(plan, parts, receipts),
            Ok(Reply::ConditionFailed { .. }) if self.tests.contains(&id) => {
                Some(format!("{id} received {result:?}, but its read was already stale"))
            }
            Ok(Reply::ConditionFailed { .. })
            | Err(
                RequestError::Aborted { .. } | RequestError::TransactionIdReused { .. } | RequestError::Invalid { .. },
            ) if !applied.is_empty() => {
                Some(format!("{id} received {result:?}, but was applied in groups {applied:?}"))
            }
            _ => None,
        }
    }

    fn judge_parts(&self, plan: &Plan, parts: &[CommittedPart], receipts: &[Receipt]) -> Option<String> {
        let id = plan.id;
        for planned in &plan.parts {
            let group = planned.participant.group;
            let history = &self.world.groups.get(&group.0)?.history;
            let version = history.applied.get(&(id, plan.fingerprint));
            let reported = parts.iter().find(|part| part.participant == planned.participant);
            if version.is_none() || reported.map(|part| &part.version) != version {
                return Some(format!("{id} received {parts:?}, but {group} applied {version:?}"));
            }
            let proof = receipts.iter().find(|receipt| receipt.group == group);
            if proof.map(|receipt| receipt.index.0) < version.map(|version| version.0) {
                return Some(format!("{id} has no receipt from {group} that covers {version:?}"));
            }
        }
        None
    }

    fn judge_look_up(&self, id: TransactionId, group: u64, result: &Result<Reply, RequestError>) -> Option<String> {
        let Ok(Reply::State { state, .. }) = result else {
            return None;
        };
        match state {
            TransactionState::Decided(Decision::Committed { fingerprint, .. }) => {
                let nowhere = self.applied(id, *fingerprint).is_empty();
                nowhere.then(|| format!("the lookup of {id} returned committed, but no group applied it"))
            }
            TransactionState::Decided(Decision::Aborted(cause)) => {
                let meant = self.plans.iter().filter(|plan| plan.id == id);
                let here = meant.filter(|plan| plan.parts.iter().any(|p| p.participant == place(group)));
                let mut applied = here.filter(|plan| !self.applied(id, plan.fingerprint).is_empty());
                applied.next().map(|plan| {
                    format!(
                        "the lookup of {id} in g{group} returned aborted ({cause}), but it was applied; home group {:?}",
                        plan.home
                    )
                })
            }
            _ => None,
        }
    }

    /// Lists requests that got no response although their coordinator has not crashed since they were sent.
    fn unanswered(&self) -> Vec<String> {
        let is_running = |core: (char, u32)| self.world.cores.get(&core.0).is_some_and(|c| c.incarnation == core.1);
        let open = self.requests.iter();
        let open = open.filter(|(_, known)| !known.reported && !known.cancelled && is_running(known.core));
        let alive = |core: (char, u32)| self.world.cores.get(&core.0).is_some_and(|c| c.two_phase.is_some());
        let open = open.filter(|(_, known)| alive(known.core));
        open.map(|(request, _)| format!("{request:?} received no response")).collect()
    }

    fn judge_counters(&self) -> Vec<String> {
        let mut broken = Vec::new();
        for (counter, groups) in self.counters.iter().enumerate() {
            let key = key(counter);
            for number_of_group in groups {
                let Some(group) = self.world.groups.get(number_of_group) else {
                    continue;
                };
                let applied = self.plans.iter().filter(|plan| {
                    let here = plan.parts.iter().find(|p| p.participant == place(*number_of_group));
                    let writes = here.is_some_and(|p| p.part.writes.iter().any(|w| w.key == key));
                    writes && group.history.applied.contains_key(&(plan.id, plan.fingerprint))
                });
                let plans: BTreeSet<_> = applied.map(|plan| (plan.id, plan.fingerprint)).collect();
                let counted = number(value_of(&group.value(&key)).as_ref());
                if counted != plans.len() as u64 {
                    let applied = plans.len();
                    broken.push(format!(
                        "counter {counter} in g{number_of_group} is {counted} after {applied} increments"
                    ));
                }
            }
        }
        broken
    }
}
