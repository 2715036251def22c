//! Checks a finished simulation: everything that the groups applied, and every response to the clients.

use super::{RequestKind, Simulation, key, number, value_of};
use crate::world::replica::place;
use fulcrum_two_phase::{Plan, Reply};
use fulcrum_types::{Decision, RequestError, TransactionId, TransactionState};
use std::collections::{BTreeMap, BTreeSet};

impl Simulation {
    pub(super) fn judge(&mut self) {
        let mut broken = std::mem::take(&mut self.world.broken);
        let plans: BTreeMap<_, _> = self.plans.iter().map(|plan| ((plan.id, plan.fingerprint), plan)).collect();
        broken.extend(plans.values().filter_map(|plan| self.world.check_atomic(plan).err()));
        for (request, result) in &self.world.reported {
            let Some(known) = self.requests.get(request) else {
                continue;
            };
            match &known.kind {
                RequestKind::Commit(plan) => broken.extend(self.judge_commit(plan, result)),
                RequestKind::LookUp(id, group) => broken.extend(self.judge_look_up(*id, *group, result)),
                RequestKind::Values { .. } | RequestKind::Validity(_) => {}
            }
        }
        broken.extend(self.unanswered());
        broken.extend(self.judge_counters());
        self.broken.extend(broken);
        self.figures.crashes = std::mem::take(&mut self.world.crashes);
    }

    fn judge_commit(&self, plan: &Plan, result: &Result<Reply, RequestError>) -> Option<String> {
        if matches!(result, Ok(Reply::ConditionFailed { .. })) && self.tests.contains(&plan.id) {
            return Some(format!("{} received {result:?}, but its read was already stale", plan.id));
        }
        self.world.check_response(plan, result).err()
    }

    fn judge_look_up(&self, id: TransactionId, group: u64, result: &Result<Reply, RequestError>) -> Option<String> {
        let Ok(Reply::State { state, .. }) = result else {
            return None;
        };
        match state {
            TransactionState::Decided(Decision::Committed { fingerprint, .. }) => {
                let nowhere = self.world.applied(id, *fingerprint).is_empty();
                nowhere.then(|| format!("the lookup of {id} returned committed, but no group applied it"))
            }
            TransactionState::Decided(Decision::Aborted(cause)) => {
                let with_id = self.plans.iter().filter(|plan| plan.id == id);
                let in_group = with_id.filter(|plan| plan.parts.iter().any(|part| part.participant == place(group)));
                let mut applied = in_group.filter(|plan| !self.world.applied(id, plan.fingerprint).is_empty());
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
                    let in_group = plan.parts.iter().find(|part| part.participant == place(*number_of_group));
                    let writes = in_group.is_some_and(|own| own.part.writes.iter().any(|write| write.key == key));
                    writes && group.replica.history.applied.contains_key(&(plan.id, plan.fingerprint))
                });
                let plans: BTreeSet<_> = applied.map(|plan| (plan.id, plan.fingerprint)).collect();
                let counted = number(value_of(&group.replica.value(&key)).as_ref());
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
