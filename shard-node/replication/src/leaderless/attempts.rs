//! Checks the attempts of client writes before they are applied.
//!
//! A client can retry a write at another replica, so one request can have several *attempts*. A *mark* records that a
//! request was applied or replaced, so that a retry changes nothing.
//!
//! With siblings, a write replaces only what its causal context covers, so a second copy does no harm until `marks`
//! drops it. Under `last_writer_wins` and in counters, a late attempt could destroy a newer write:
//!
//! 1. The first attempt of `put x = 1` is delayed on its way to replica A.
//! 2. The retry succeeds at B and C. The client then writes `x = 2`.
//! 3. The first attempt reaches A, and would get the newest timestamp.
//!
//! The replica therefore first asks its peers for the request's mark, in an *inquiry*. If they lack it, no attempt was
//! acknowledged before this one arrived. The attempt may then replace what the replica had at its [`Arrival`].

use super::context::Context;
use super::contract::{Fault, RequestId};
use super::inquiry::{Inquiry, MarkSet};
use super::object::Object;
use super::replica::Replica;
use super::request::{Mark, Request};
use super::step::Step;
use bytes::Bytes;
use fulcrum_types::{Conflicts, Mono, RequestError, WriteOp, WriteRequest};
use std::collections::BTreeMap;

/// The contexts of writes that share a response may name this many requests. Each costs every replica a record.
const MAX_NAMED_REQUESTS: usize = 64 * 1024;

/// One write of one key.
#[derive(Debug)]
pub(super) struct Change {
    pub op: WriteOp,
    /// What the client has seen of the key. `None` for a blind write or a restore.
    pub context: Option<Context>,
    /// Identifies the write in all its attempts. `None` without an idempotency key.
    pub request: Option<Request>,
    /// Present if the write has waited for an inquiry.
    pub arrival: Option<Arrival>,
    /// An earlier write of the same request has the same key.
    pub follows_own_write: bool,
}

impl Change {
    /// The requests whose values the client has seen.
    pub fn seen_requests(&self) -> impl Iterator<Item = Request> {
        self.context.iter().flat_map(|context| &context.requests).copied()
    }

    /// The earlier state of the object that this write replaces. `None` if it replaces the current one.
    pub fn object_at_arrival(&self) -> Option<&Object> {
        if self.follows_own_write { None } else { Some(&self.arrival.as_ref()?.object) }
    }
}

/// The state of a key when a write began to wait for an inquiry.
#[derive(Debug)]
pub(super) struct Arrival {
    pub wall_ms: u64,
    /// Lacks the bytes of its values.
    pub object: Object,
}

/// Write requests that share one response.
#[derive(Debug)]
pub(super) struct Attempt {
    pub id: RequestId,
    pub deadline: Mono,
    /// The quorum that the requests ask for, or 0.
    pub requested_quorum: usize,
    /// The changes of each request, or the reason for its rejection.
    pub requests: Vec<Result<Vec<Change>, RequestError>>,
    pub inquiry: Inquiry,
    is_cancelled: bool,
}

impl Attempt {
    pub fn new(replica: &Replica, id: RequestId, requests: Vec<WriteRequest>, deadline: Mono) -> Self {
        let requested_quorum = requests.iter().map(|request| request.quorum as usize).max().unwrap_or(0);
        let requests = requests.into_iter().map(|request| changes_of(replica, request)).collect();
        Self { id, deadline, requested_quorum, requests, inquiry: Inquiry::default(), is_cancelled: false }
    }

    /// Number of replicas that must store the writes.
    pub fn required_quorum(&self, replica: &Replica) -> usize {
        self.requested_quorum.max(replica.quorums().write())
    }

    /// Rejects the attempt as a whole if it is too large, or if its only request is invalid.
    pub fn validate(&self) -> Result<(), RequestError> {
        let changes = self.requests.iter().flatten().flatten();
        let named_requests = changes.flat_map(Change::seen_requests).count();
        if named_requests > MAX_NAMED_REQUESTS {
            return Err(invalid(&format!(
                "the contexts replace more than {MAX_NAMED_REQUESTS} values; nothing was applied; send smaller batches"
            )));
        }

        match &self.requests[..] {
            [Err(error)] => Err(error.clone()),
            _ => Ok(()),
        }
    }

    /// Prepares the inquiry for earlier attempts, if the keyspace needs one.
    pub fn prepare_inquiry(&mut self, replica: &Replica, step: &mut Step<'_>) -> Result<(), Fault> {
        if replica.options.conflicts == Conflicts::Siblings || replica.quorums().inquiry() <= 1 {
            return Ok(());
        }

        // Ask for the mark of each request, and remember the state of its key as it is now.
        let mut marks = MarkSet::new();
        for change in self.requests.iter_mut().flatten().flatten() {
            let Some(request) = change.request else { continue };
            marks.insert((change.op.key.clone(), Mark::applied(request)));
            let object = replica.load(step, &change.op.key)?.object.without_bytes();
            change.arrival = Some(Arrival { wall_ms: step.now.wall_ms, object });
        }
        self.inquiry = Inquiry::new(marks);
        Ok(())
    }

    /// Whether the replica still serves all keys. A split can seal a slot during an inquiry.
    pub fn is_served(&self, replica: &Replica, step: &Step<'_>) -> bool {
        let mut changes = self.requests.iter().flatten().flatten();
        changes.all(|change| replica.slots.served.contains(step.store.slot_of(&change.op.key)))
    }

    pub fn has_inquiry(&self) -> bool {
        !self.inquiry.marks().is_empty()
    }

    /// Makes the attempt fail when it next continues.
    pub fn cancel(&mut self) {
        self.is_cancelled = true;
    }

    pub fn is_cancelled(&self) -> bool {
        self.is_cancelled
    }
}

/// Turns the operations of a request into changes. One invalid operation rejects the whole request.
fn changes_of(replica: &Replica, request: WriteRequest) -> Result<Vec<Change>, RequestError> {
    let is_batch = request.ops.len() > 1;
    let mut writes_per_key = BTreeMap::<Bytes, u64>::new();
    let mut changes = Vec::with_capacity(request.ops.len());

    for op in request.ops {
        if op.is_increment() && replica.options.conflicts != Conflicts::Counter {
            return Err(invalid("an increment needs a keyspace with conflicts = counter"));
        }

        // Writes of the same key in one batch need different names.
        let mut earlier = 0;
        if is_batch {
            let count = writes_per_key.entry(op.key.clone()).or_default();
            earlier = *count;
            *count += 1;
        }

        changes.push(Change {
            context: context_of(replica, &op)?,
            request: request.idempotency.map(|key| Request::new(key, request.fingerprint, &op.key, earlier)),
            arrival: None,
            follows_own_write: earlier > 0,
            op,
        });
    }
    Ok(changes)
}

/// Decodes and checks the causal context of a write.
fn context_of(replica: &Replica, op: &WriteOp) -> Result<Option<Context>, RequestError> {
    if op.context.is_empty() || op.is_restore() {
        return Ok(None);
    }
    let mut context = Context::decode(&op.key, &op.context)
        .ok_or_else(|| invalid("the causal context is damaged or belongs to another key; read the key again"))?;

    // A context of another keyspace describes unrelated actors.
    if context.root != replica.options.root {
        return Ok(Some(context));
    }

    // A new timeline begins when all members have lost their data. An older context must not replace its writes.
    let timeline = replica.state.timelines.admitted;
    if context.timeline < timeline {
        context.limit_to(timeline);
    }
    if context.timeline > timeline || context.seen.retired_below() > replica.state.clock.retired {
        // Every replica retires an actor before any context says so. This replica is outdated.
        return Err(RequestError::NotReady);
    }

    // This replica knows the last write of its own actor, so a context beyond it is forged.
    let last = replica.actor.last_dot();
    if context.seen.get(last.actor) > last.counter {
        return Err(invalid("the causal context names writes that do not exist; read the key again"));
    }
    Ok(Some(context))
}

pub(super) fn invalid(reason: &str) -> RequestError {
    RequestError::Invalid { reason: reason.to_owned() }
}
