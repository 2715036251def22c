//! The guarantees of transactions, checked after all work has ended.
//!
//! The checks compare the responses to clients with the histories of the groups. They know nothing about the protocol.

mod ranges;

use super::{ClientResult, Request, World};
use bytes::Bytes;
use fulcrum_two_phase::{Input, Plan, Reply, Status};
use fulcrum_types::{
    CommittedPart, Condition, Fingerprint, Participant, Receipt, RequestError, TransactionId, Version, VersionedValue,
};
use std::collections::{BTreeMap, BTreeSet};

/// The successive values of each key of each group.
type Values = BTreeMap<(u64, Bytes), Vec<VersionedValue>>;

/// A committed transaction, or a request that has observed values.
struct SerialStep<'a> {
    input: &'a Input,
    /// The reply to a request that has written nothing.
    reply: Option<&'a Reply>,
    /// A bit for each request of this step. A client can repeat a commit.
    requests: u64,
    /// A bit for each request that had succeeded before this step began.
    predecessors: u64,
}

impl World {
    /// Checks the requests of [`World::request`]. Their writes must be puts.
    pub fn check(&self) -> Result<(), String> {
        self.check_idle()?;
        for request in &self.requests {
            let result = self.result_of(request);
            if result.is_none() && self.is_running(request.at) {
                return Err(format!("r{} received no response", request.id.0));
            }
            let Input::Commit { plan, .. } = &*request.input else { continue };
            self.check_atomic(plan)?;
            if let Some(result) = result.filter(|_| !plan.is_read_only()) {
                self.check_response(plan, result)?;
            }
        }

        let steps = self.serial_steps();
        if !self.has_serial_order(&Vec::from_iter(&steps), &Values::new()) {
            return Err("no serial order explains the responses and the stored values".into());
        }
        Ok(())
    }

    /// Checks that no call, lock or transaction remains.
    fn check_idle(&self) -> Result<(), String> {
        if !self.flights.is_empty() {
            return Err("a call waits forever".into());
        }
        for (number, group) in &self.groups {
            if group.replica.locked_keys > 0 || !group.replica.open.is_empty() {
                return Err(format!("g{number} still has locks or open transactions"));
            }
        }
        for (name, core) in &self.cores {
            if core.two_phase.as_ref().is_some_and(|core| core.status() != Status::default()) {
                return Err(format!("{name} still has work in flight"));
            }
        }
        Ok(())
    }

    fn result_of(&self, request: &Request) -> Option<&ClientResult> {
        let (_, result) = self.reported.iter().find(|(id, _)| *id == request.id)?;
        Some(result)
    }

    /// Returns the groups that have applied a transaction.
    fn applied(&self, id: TransactionId, fingerprint: Fingerprint) -> BTreeSet<u64> {
        let groups = self.groups.iter();
        let applied = groups.filter(|(_, group)| group.replica.history.applied.contains_key(&(id, fingerprint)));
        applied.map(|(number, _)| *number).collect()
    }

    fn version_of(&self, plan: &Plan, at: Participant) -> Option<Version> {
        self.groups[&at.group.0].replica.history.applied.get(&(plan.id, plan.fingerprint)).copied()
    }

    /// Returns the plan of a transaction whose groups have applied it. After a split, a transaction has several plans.
    fn applied_plan(&self, plan: &Plan) -> Option<&Plan> {
        let applied = self.applied(plan.id, plan.fingerprint);
        self.requests.iter().find_map(|request| {
            let Input::Commit { plan: other, .. } = &*request.input else { return None };
            let groups = other.parts.iter().map(|planned| planned.participant.group.0);
            let is_same = (other.id, other.fingerprint) == (plan.id, plan.fingerprint);
            (is_same && groups.eq(applied.iter().copied())).then_some(other)
        })
    }

    /// Returns the group that had the keys of `group` before any split.
    fn root_of(&self, group: u64) -> u64 {
        self.groups[&group].replica.fork.map_or(group, |(parent, _)| parent.0)
    }

    fn check_atomic(&self, plan: &Plan) -> Result<(), String> {
        let applied = self.applied(plan.id, plan.fingerprint);
        if applied.is_empty() || self.applied_plan(plan).is_some() {
            return Ok(());
        }
        Err(format!("{} was applied in the groups {applied:?}, which are not those of a plan", plan.id))
    }

    /// Checks that the groups agree with the response to a commit.
    fn check_response(&self, plan: &Plan, result: &ClientResult) -> Result<(), String> {
        let applied = self.applied(plan.id, plan.fingerprint);
        match result {
            Ok(Reply::Committed { parts, receipts, .. }) => self.check_parts(plan, parts, receipts),
            Ok(Reply::ConditionFailed { .. })
            | Err(
                RequestError::Aborted { .. } | RequestError::TransactionIdReused { .. } | RequestError::Invalid { .. },
            ) if !applied.is_empty() => {
                Err(format!("{} received {result:?}, but was applied in groups {applied:?}", plan.id))
            }
            _ => Ok(()),
        }
    }

    fn check_parts(&self, plan: &Plan, parts: &[CommittedPart], receipts: &[Receipt]) -> Result<(), String> {
        let id = plan.id;
        for planned in &self.applied_plan(plan).unwrap_or(plan).parts {
            let group = planned.participant.group;
            let version = self.version_of(plan, planned.participant);
            let reported = parts.iter().find(|part| part.participant == planned.participant);
            if version.is_none() || reported.map(|part| part.version) != version {
                return Err(format!("{id} received {parts:?}, but {group} applied {version:?}"));
            }
            let proof = receipts.iter().find(|receipt| receipt.group == group);
            let is_planned = plan.parts.iter().any(|own| own.participant == planned.participant);
            if is_planned && proof.map(|receipt| receipt.index.0) < version.map(|version| version.0) {
                return Err(format!("{id} has no receipt from {group} that covers {version:?}"));
            }
        }
        Ok(())
    }

    fn serial_steps(&self) -> Vec<SerialStep<'_>> {
        let mut steps: Vec<SerialStep<'_>> = Vec::new();
        for request in &self.requests {
            let input = &*request.input;
            let reply = self.result_of(request).and_then(|result| result.as_ref().ok());
            let step = SerialStep { input, reply, requests: 1 << request.id.0, predecessors: request.predecessors };
            match input {
                Input::Commit { plan, .. } if self.applied_plan(plan).is_some() => {
                    let is_same = |input: &Input| match input {
                        Input::Commit { plan: first, .. } => self.applied_plan(first) == self.applied_plan(plan),
                        _ => false,
                    };
                    match steps.iter_mut().find(|first| is_same(first.input)) {
                        Some(first) => first.requests |= step.requests,
                        None => steps.push(SerialStep { reply: None, ..step }),
                    }
                }
                Input::Commit { .. } | Input::Read { .. } if reply.is_some() => steps.push(step),
                _ => {}
            }
        }
        steps
    }

    /// Whether the steps can follow `values` in an order that real time allows, and that yields the stored values.
    fn has_serial_order(&self, steps: &[&SerialStep<'_>], values: &Values) -> bool {
        if steps.is_empty() {
            let stored = self.groups.iter().flat_map(|(number, group)| {
                group
                    .replica
                    .history
                    .values
                    .iter()
                    .map(|(key, values)| ((self.root_of(*number), key.clone()), values.clone()))
            });
            return *values == stored.collect();
        }

        (0..steps.len()).any(|position| {
            let mut rest = steps.to_vec();
            let next = rest.remove(position);
            let may_be_next = rest.iter().all(|later| later.requests & next.predecessors == 0);
            may_be_next && self.after_step(next, values).is_some_and(|values| self.has_serial_order(&rest, &values))
        })
    }

    /// Runs a step alone. Returns `None` if it would have had another result.
    fn after_step(&self, step: &SerialStep<'_>, values: &Values) -> Option<Values> {
        let current = |at: Participant, key: &Bytes| {
            values.get(&(self.root_of(at.group.0), key.clone())).and_then(|all| all.last())
        };
        let plan = match (step.input, step.reply) {
            (Input::Commit { plan, .. }, _) => self.applied_plan(plan).unwrap_or(plan),
            (Input::Read { parts: reads, .. }, Some(Reply::Values { parts, .. })) => {
                let expected = reads.iter().flat_map(|read| read.keys.iter().map(|key| current(read.participant, key)));
                let seen = parts.iter().flat_map(|part| &part.observed).map(|seen| seen.value.as_ref());
                return (expected.eq(seen) && ranges::has_rows(values, reads, parts)).then(|| values.clone());
            }
            _ => return None,
        };

        let mut after = values.clone();
        let mut conditions_hold = true;
        for planned in &plan.parts {
            let at = planned.participant;
            for read in &planned.part.reads {
                if current(at, &read.key).map(|value| value.version) != read.exists.then_some(read.version) {
                    return None;
                }
            }
            if !planned.part.ranges.iter().all(|check| ranges::is_unchanged(values, at, check)) {
                return None;
            }
            conditions_hold &=
                planned.part.conditions.iter().all(|test| holds(&test.condition, current(at, &test.key)));
            for write in planned.part.writes.iter().filter(|_| step.reply.is_none()) {
                let value = write.mutation.value().expect("the check supports only puts").clone();
                let value = VersionedValue { value, version: self.version_of(plan, at)?, expires_at_ms: 0 };
                after.entry((self.root_of(at.group.0), write.key.clone())).or_default().push(value);
            }
        }
        let has_failed = matches!(step.reply, Some(Reply::ConditionFailed { .. }));
        (conditions_hold != has_failed).then_some(after)
    }
}

fn holds(condition: &Condition, current: Option<&VersionedValue>) -> bool {
    match condition {
        Condition::None => true,
        Condition::Absent => current.is_none(),
        Condition::Exists => current.is_some(),
        Condition::VersionIs(version) => current.is_some_and(|current| current.version == *version),
        Condition::ValueIs(value) => current.is_some_and(|current| current.value == *value),
        Condition::UnchangedSince(version) => current.is_none_or(|current| current.version <= *version),
    }
}
