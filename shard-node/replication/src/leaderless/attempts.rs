//! Checks the attempts of client writes before they are applied.
//!
//! With siblings, a write replaces only what its context covers, so a second copy does no harm until `marks` drops it.
//! Under `last_writer_wins` and in counters, a late attempt would replace writes that came after its request. The
//! replica therefore first asks its peers for the request's mark. If they lack it, no attempt was acknowledged before
//! this one arrived. The attempt may then replace what the replica had at its arrival.

use super::context::Context;
use super::contract::{Effect, Fault, RequestId};
use super::core::{Core, Step};
use super::marks::{Inquiry, Mark, Request};
use super::object::Object;
use bytes::Bytes;
use fulcrum_types::{Conflicts, Mono, NodeId, RequestError, WriteOp, WriteRequest};
use std::collections::BTreeMap;

/// The contexts of writes that share a response may name this many requests. Each costs every replica a record.
const MAX_NAMED_REQUESTS: usize = 64 * 1024;

/// One write of one key.
#[derive(Debug)]
pub(super) struct Change {
    pub op: WriteOp,
    pub context: Option<Context>,
    pub request: Option<Request>,
    /// The time and the object, without its values' bytes, when the write began to wait for an inquiry.
    pub arrival: Option<(u64, Object)>,
    /// An earlier write of the same request has the same key.
    pub follows_own_write: bool,
}

/// Write requests that share one response.
#[derive(Debug)]
pub(super) struct Attempt {
    pub id: RequestId,
    pub deadline: Mono,
    /// The quorum that the requests ask for, or 0.
    pub asked: usize,
    pub requests: Vec<Result<Vec<Change>, RequestError>>,
    /// Rounds of messages so far.
    pub rounds: u32,
    inquiry: Inquiry,
    is_cancelled: bool,
}

impl Core {
    pub(super) fn write(
        &mut self,
        step: &mut Step<'_>,
        id: RequestId,
        requests: Vec<WriteRequest>,
        deadline: Mono,
    ) -> Result<(), Fault> {
        let asked = requests.iter().map(|request| request.quorum as usize).max();
        let asked = asked.unwrap_or(0);
        let admitted = if self.is_leaving() {
            Err(RequestError::NotReady)
        } else {
            self.admit(step.now.mono, deadline, asked.max(self.write_quorum()))
        };
        let requests: Vec<_> = requests.into_iter().map(|one| self.changes(step, one)).collect();
        let contexts = requests.iter().flatten().flatten().filter_map(|one| one.context.as_ref());
        let named: usize = contexts.map(|context| context.requests.len()).sum();
        let only_error = match &requests[..] {
            _ if named > MAX_NAMED_REQUESTS => Some(invalid(&format!(
                "the contexts replace more than {MAX_NAMED_REQUESTS} values; nothing was applied; send smaller batches"
            ))),
            [Err(error)] => Some(error.clone()),
            _ => None,
        };
        if let Some(error) = admitted.err().or(only_error) {
            step.effects.push(Effect::Reply { id, result: Err(error) });
            return Ok(());
        }
        let mut attempt =
            Attempt { id, deadline, asked, requests, rounds: 0, inquiry: Inquiry::default(), is_cancelled: false };
        if self.options.conflicts != Conflicts::Siblings && self.inquiry_quorum() > 1 {
            self.prepare_inquiry(step, &mut attempt)?;
        }
        if attempt.inquiry.marks.is_empty() {
            return self.apply_all(step, attempt);
        }
        let id = self.next_id();
        self.advance_attempt(step, id, attempt)
    }

    /// Checks that the replica can begin a request that needs `required` replicas.
    pub(super) fn admit(&mut self, now: Mono, deadline: Mono, required: usize) -> Result<(), RequestError> {
        if !self.state.ready {
            return Err(RequestError::NotReady);
        }
        if now >= deadline {
            return Err(RequestError::DeadlineExceeded);
        }
        if self.waiting() >= self.options.waiting_max {
            return Err(RequestError::Overloaded);
        }
        if self.reachable() < required {
            self.probe_all_soon(now);
            return Err(self.no_quorum(required));
        }
        Ok(())
    }

    pub(super) fn no_quorum(&self, required: usize) -> RequestError {
        RequestError::NoQuorum {
            reachable: self.reachable().min(required.saturating_sub(1)) as u32,
            required: required as u32,
        }
    }

    fn changes(&self, step: &Step<'_>, request: WriteRequest) -> Result<Vec<Change>, RequestError> {
        let (is_batch, mut counts) = (request.ops.len() > 1, BTreeMap::<Bytes, u64>::new());
        let change = |op: WriteOp| {
            if op.is_increment() && self.options.conflicts != Conflicts::Counter {
                return Err(invalid("an increment needs a keyspace with conflicts = counter"));
            }
            let earlier =
                if is_batch { *counts.entry(op.key.clone()).and_modify(|count| *count += 1).or_default() } else { 0 };
            let name = |key| Request::new(key, &op.key, step.store.slot_of(&op.key), earlier);
            Ok(Change {
                context: self.context_of(&op)?,
                request: request.idempotency.map(name),
                arrival: None,
                follows_own_write: earlier > 0,
                op,
            })
        };
        request.ops.into_iter().map(change).collect()
    }

    fn context_of(&self, op: &WriteOp) -> Result<Option<Context>, RequestError> {
        if op.context.is_empty() || op.is_restore() {
            return Ok(None);
        }
        let mut context = Context::decode(&op.key, &op.context)
            .ok_or_else(|| invalid("the causal context is damaged or belongs to another key; read the key again"))?;
        if context.group != self.options.group {
            return Ok(Some(context));
        }
        if context.timeline < self.timeline() {
            context.limit_to(self.timeline());
        }
        if context.timeline > self.timeline() || context.seen.retired_below() > self.state.clock.retired {
            // Every replica retires an actor before any context says so. This replica is outdated.
            return Err(RequestError::NotReady);
        }
        if context.seen.get(self.last_dot.actor) > self.last_dot.counter {
            return Err(invalid("the causal context names writes that do not exist; read the key again"));
        }
        Ok(Some(context))
    }

    /// So many replicas include one that has an acknowledged attempt, unless a write must succeed with fewer.
    fn inquiry_quorum(&self) -> usize {
        self.write_quorum().min(self.complete_quorum().unwrap_or(usize::MAX))
    }

    fn prepare_inquiry(&self, step: &mut Step<'_>, attempt: &mut Attempt) -> Result<(), Fault> {
        for change in attempt.requests.iter_mut().flatten().flatten() {
            let Some(request) = change.request else { continue };
            let key = &change.op.key;
            attempt.inquiry.marks.insert((key.clone(), Mark::applied(request)));
            change.arrival = Some((step.now.wall_ms, self.load(step, key)?.object.without_bytes()));
            attempt.rounds = 1;
        }
        Ok(())
    }

    fn advance_attempt(&mut self, step: &mut Step<'_>, id: u64, mut attempt: Attempt) -> Result<(), Fault> {
        let required = attempt.asked.max(self.write_quorum());
        let admitted = match self.admit(step.now.mono, attempt.deadline, required) {
            _ if attempt.is_cancelled => Err(RequestError::NotReady),
            // Another replica may reach its peers.
            Err(RequestError::DeadlineExceeded) => Err(self.no_quorum(required)),
            admitted => admitted,
        };
        if let Err(error) = admitted {
            let (id, result) = (attempt.id, Err(error));
            step.effects.push(Effect::Reply { id, result });
            return Ok(());
        }
        attempt.inquiry.responders.retain(|node| self.is_in_sync(*node));
        if attempt.inquiry.responders.len() + 1 >= self.inquiry_quorum() {
            return self.apply_all(step, attempt);
        }
        self.inquire(step, id, &mut attempt.inquiry)?;
        self.attempts.insert(id, attempt);
        Ok(())
    }

    /// Continues an attempt after a response to its inquiry.
    pub(super) fn resume_attempts(&mut self, step: &mut Step<'_>, id: u64, by: Option<NodeId>) -> Result<(), Fault> {
        let Some(mut attempt) = self.attempts.remove(&id) else {
            return Ok(());
        };
        attempt.inquiry.count(by);
        self.advance_attempt(step, id, attempt)
    }

    pub(super) fn tick_attempts(&mut self, step: &mut Step<'_>) -> Result<(), Fault> {
        let mut attempts = std::mem::take(&mut self.attempts).into_iter();
        attempts.try_for_each(|(id, attempt)| self.advance_attempt(step, id, attempt))
    }

    /// Rejects the writes that the core has received but not applied. The runner must call this when the replica stops
    /// serving a slot.
    pub fn cancel_attempts(&mut self) {
        self.attempts.values_mut().for_each(|one| one.is_cancelled = true);
    }
}

pub(super) fn invalid(reason: &str) -> RequestError {
    let reason = reason.to_owned();
    RequestError::Invalid { reason }
}
