//! Puts, deletes and increments. All writes between two flushes share one message and one acknowledgement per peer.

use super::codec::mix;
use super::context::Context;
use super::contract::{Effect, Fault, Reply, RequestId, Store};
use super::core::{Core, Step};
use super::counter;
use super::message::{Body, Entry, Header, Objects, Responder};
use super::object::{Content, Imported, Object, Tombstone, Value, Version};
use super::records::{Loaded, decode_stored};
use bytes::Bytes;
use fulcrum_types::{
    Answer, Conflicts, Dot, GroupId, Level, MAX_SIBLINGS, Member, Mono, Mutation, NodeId, Now, QuorumReceipt,
    RequestError, StalenessBasis, VersionVector, WriteId, WriteOp, WriteOutcome, WriteRequest,
};
use std::collections::BTreeMap;

/// The siblings of a key may have this size after each replica has added concurrent ones. It keeps an object within one
/// message.
const MERGED_BYTES: usize = 12 * 1024 * 1024;
/// Maximum number and size of the siblings that a restore writes. Every merged object that fits a message is smaller.
const RESTORED_MAX: (usize, usize) = (64 * MAX_SIBLINGS, 15 * 1024 * 1024);
/// A write is rejected if its context would leave the object with more actors or more unseen siblings than this. The
/// limit keeps forged contexts from growing an object without end.
const MAX_CONTEXT_ENTRIES: usize = 8 * MAX_SIBLINGS;

/// Write requests that are stored locally and wait for their quorum.
#[derive(Debug)]
struct PendingWrite {
    id: RequestId,
    deadline: Mono,
    /// The quorum that the requests ask for, or 0.
    asked: usize,
    results: Vec<Result<Vec<WriteOutcome>, RequestError>>,
    siblings: u32,
    clock: VersionVector,
}

/// The writes of one flush.
#[derive(Debug)]
struct Batch {
    /// Encoded bodies. Their ids count up from the id of the batch.
    parts: Vec<Bytes>,
    /// The local write.
    write: WriteId,
    /// The parts that each peer has stored.
    stored: Vec<(Member, u64)>,
    pending: Vec<PendingWrite>,
    first_sent: Mono,
    last_sent: Mono,
}

impl Batch {
    fn is_stored_by(&self, member: Member) -> bool {
        self.stored.iter().filter(|(by, _)| *by == member).count() == self.parts.len()
    }
}

/// The writes that this replica has accepted and not answered.
#[derive(Debug)]
pub(super) struct Writes {
    entries: Vec<Entry>,
    pending: Vec<PendingWrite>,
    batches: BTreeMap<u64, Batch>,
    next_id: u64,
    /// The last batch whose local write was seen to be durable.
    durable: u64,
    pub waiting: usize,
}

impl Writes {
    pub(super) fn new(last_id: u64) -> Self {
        Self {
            entries: Vec::new(),
            pending: Vec::new(),
            batches: BTreeMap::new(),
            next_id: last_id + 1,
            durable: last_id,
            waiting: 0,
        }
    }

    pub(super) fn is_open(&self) -> bool {
        !self.entries.is_empty() || !self.pending.is_empty()
    }
}

/// One write of one key, with its decoded context.
struct Change<'a> {
    op: &'a WriteOp,
    context: Option<Context>,
    /// Hash of the idempotency key, or 0.
    request: u64,
}

impl Core {
    pub(super) fn write(
        &mut self,
        step: &mut Step<'_>,
        id: RequestId,
        requests: &[WriteRequest],
        deadline: Mono,
    ) -> Result<(), Fault> {
        let asked = requests
            .iter()
            .map(|request| request.quorum as usize)
            .max()
            .unwrap_or(0);
        if let Err(error) = self.admit(step.now.mono, deadline, asked.max(self.write_quorum())) {
            step.effects.push(Effect::Reply { id, result: Err(error) });
            return Ok(());
        }
        let mut pending = PendingWrite {
            id,
            deadline,
            asked,
            results: Vec::with_capacity(requests.len()),
            siblings: 0,
            clock: VersionVector::new(),
        };
        for request in requests {
            let result = match self.changes(request) {
                Ok(changes) => {
                    let outcomes = changes.iter().map(|change| self.apply(step, change, &mut pending));
                    Ok(outcomes.collect::<Result<_, _>>()?)
                }
                Err(error) if requests.len() == 1 => {
                    step.effects.push(Effect::Reply { id, result: Err(error) });
                    return Ok(());
                }
                Err(error) => Err(error),
            };
            pending.results.push(result);
        }
        self.writes.pending.push(pending);
        self.writes.waiting += 1;
        Ok(())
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

    fn changes<'a>(&self, request: &'a WriteRequest) -> Result<Vec<Change<'a>>, RequestError> {
        let name = request.idempotency.map(|key| mix(mix(0, key.client.0), key.sequence.0));
        let change = |(op, at): (&'a WriteOp, u64)| {
            if op.is_increment() && self.options.conflicts != Conflicts::Counter {
                return Err(invalid("an increment needs a keyspace with conflicts = counter"));
            }
            let (context, request) = (self.context_of(op)?, name.map_or(0, |name| mix(name, at)));
            Ok(Change { op, context, request })
        };
        request.ops.iter().zip(0..).map(change).collect()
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
            return Err(invalid(
                "the causal context names writes that do not exist; read the key again",
            ));
        }
        Ok(Some(context))
    }

    /// The encoded context of a client that has seen all versions of `object` except those that `is_hidden` selects.
    pub(super) fn context_for(&self, key: &[u8], object: &Object, is_hidden: impl Fn(&Version) -> bool) -> Bytes {
        let mut context = Context::of(self.options.group, object, &self.state.floor, is_hidden);
        context.timeline = self.timeline();
        context.encode(key)
    }

    /// Applies one write to the local object.
    fn apply(
        &mut self,
        step: &mut Step<'_>,
        change: &Change<'_>,
        pending: &mut PendingWrite,
    ) -> Result<WriteOutcome, Fault> {
        let (key, wall_ms) = (&change.op.key, step.now.wall_ms);
        let mut loaded = self.load(step, key)?;
        let is_copy =
            |version: &Version| change.request != 0 && version.value().is_some_and(|v| v.request == change.request);
        let first_attempt = loaded.object.versions.iter().find(|version| is_copy(version));
        let dots = match first_attempt {
            Some(version) => vec![version.dot],
            None => match self.mutate(&mut loaded.object, change, wall_ms) {
                Ok(dots) => {
                    self.save(step, key, &mut loaded);
                    dots
                }
                Err(outcome) => return Ok(outcome),
            },
        };
        dots.iter().for_each(|dot| pending.clock.observe(*dot));
        let (object, conflicts) = (&loaded.object, self.options.conflicts);
        let siblings = object.value_count(conflicts) as u32;
        pending.siblings = pending.siblings.max(siblings);
        let outcome = if change.op.is_increment() {
            WriteOutcome::Incremented {
                version: fulcrum_types::Version(0),
                value: count_of(object, wall_ms).unwrap_or(0),
            }
        } else {
            let hides_others = conflicts == Conflicts::Siblings && !planted!(self, ContextCoversUnseen);
            let is_hidden = |v: &Version| hides_others && v.has_data() && !dots.contains(&v.dot) && !is_copy(v);
            let context = self.context_for(key, object, is_hidden);
            WriteOutcome::Stored { context, siblings }
        };
        self.replicate(key, dots, loaded.record);
        Ok(outcome)
    }

    /// Changes an object and returns the new dots. A rejected write takes no dot, and the caller drops the object.
    fn mutate(&mut self, object: &mut Object, change: &Change<'_>, wall_ms: u64) -> Result<Vec<Dot>, WriteOutcome> {
        let mutation = &change.op.mutation;
        if let Mutation::Increment { by } = mutation {
            return self.increment(object, *by, wall_ms);
        }
        let count = object.distinct_values().count();
        let (mut dots, mut written_at_ms) = (Vec::new(), wall_ms);
        match self.options.conflicts {
            Conflicts::Siblings => self.remove_seen(object, change.context.as_ref(), wall_ms),
            Conflicts::LastWriterWins => {
                // A write that has seen another one must beat whatever that one has beaten.
                let seen_ms = change.context.as_ref().map_or(0, |context| context.newest_ms);
                written_at_ms = wall_ms.max(object.newest_ms().max(seen_ms).saturating_add(1));
                self.remove_seen(object, change.context.as_ref(), wall_ms);
                object.versions.retain(|version| !version.is_seen());
            }
            Conflicts::Counter => dots.push(self.delete_all(object, wall_ms)),
        }
        let unseen = object.versions.iter().filter(|version| !version.is_seen()).count();
        if change.context.is_some() && dots.is_empty() && object.context.len().max(unseen) > MAX_CONTEXT_ENTRIES {
            return Err(WriteOutcome::TooManySiblings);
        }
        let content = match mutation.value() {
            Some(value) => {
                let new_count = object.distinct_values().count() + 1;
                let new_bytes = object.value_bytes() + value.len();
                let writers = 1 + self.others.len() + self.state.departed.len();
                let max_bytes = MERGED_BYTES / writers.max(self.options.replication_factor).max(3);
                let (max_count, max_bytes) = match change.op.is_restore() {
                    true => RESTORED_MAX,
                    false => (MAX_SIBLINGS, max_bytes),
                };
                if new_count > max_count.max(count) || (new_count > 1 && new_bytes > max_bytes) {
                    return Err(WriteOutcome::TooManySiblings);
                }
                Content::Value(Value {
                    bytes: value.clone(),
                    expires_at_ms: mutation.expires_at_ms(wall_ms),
                    request: change.request,
                    origin: None,
                })
            }
            None if dots.is_empty() => Content::Deleted(Tombstone::default()),
            None => return Ok(dots),
        };
        dots.push(self.add_version(object, written_at_ms, content));
        Ok(dots)
    }

    /// Removes the versions that the client has seen, tombstones and expired values.
    fn remove_seen(&self, object: &mut Object, context: Option<&Context>, wall_ms: u64) {
        let (own, foreign) = match context {
            Some(context) if context.group == self.options.group => (Some(context), None),
            other => (None, other),
        };
        if let Some(context) = own {
            object.merge(&self.state.floor, &context.to_object(), &VersionVector::new());
        }
        let is_seen = |value: &Value| {
            own.is_some_and(|context| context.requests.contains(&value.request))
                || foreign
                    .zip(value.origin)
                    .is_some_and(|(context, (group, dot))| context.group == group && context.covers(dot))
        };
        object.versions.retain(|version| match version.value() {
            Some(value) => !value.is_expired(wall_ms) && !is_seen(value),
            None => !version.is_seen(),
        });
    }

    fn increment(&mut self, object: &mut Object, by: i64, wall_ms: u64) -> Result<Vec<Dot>, WriteOutcome> {
        let mut values = object.stored_values().filter(|value| !value.is_expired(wall_ms));
        if values.any(|value| counter::parse(&value.bytes).is_none()) {
            return Err(WriteOutcome::NotIncremented { overflow: false });
        }
        drop(values);
        if count_of(object, wall_ms).unwrap_or(0).checked_add(by).is_none() {
            return Err(WriteOutcome::NotIncremented { overflow: true });
        }
        let combined = counter::combine_retired(object, self.state.clock.forgotten);
        let mut dots = Vec::from_iter(combined.map(|content| self.add_version(object, wall_ms, content)));
        let dot = self.next_dot();
        let content = counter::increment(object, dot, by);
        object.add(Version {
            dot,
            written_at_ms: wall_ms,
            content,
        });
        dots.push(dot);
        Ok(dots)
    }

    /// Replaces all versions that the replica has by a tombstone.
    pub(super) fn delete_all(&mut self, object: &mut Object, written_at_ms: u64) -> Dot {
        let clock = &self.state.clock;
        let tombstone = match self.options.conflicts {
            Conflicts::Counter => counter::delete(object, clock.retired, clock.forgotten),
            _ => Tombstone::default(),
        };
        object.versions.retain(|version| !version.is_seen());
        self.add_version(object, written_at_ms, Content::Deleted(tombstone))
    }

    pub(super) fn add_version(&mut self, object: &mut Object, written_at_ms: u64, content: Content) -> Dot {
        let dot = self.next_dot();
        object.add(Version {
            dot,
            written_at_ms,
            content,
        });
        dot
    }

    pub(super) fn next_dot(&mut self) -> Dot {
        self.last_dot.counter += 1;
        self.last_dot
    }

    /// Lists new writes of a key, and adds its record to the open batch.
    pub(super) fn replicate(&mut self, key: &Bytes, dots: Vec<Dot>, object: Bytes) {
        dots.iter().for_each(|dot| self.list_dot(*dot, key));
        let key = key.clone();
        self.writes.entries.push(Entry { key, dots, object });
    }

    /// Handles a peer's object whose context covers future writes of this actor. A forged context has caused that. The
    /// replica takes a new actor, and returns its own values that the merge is about to drop.
    pub(super) fn rescue_from_forged_context(&mut self, mine: &Object, theirs: &Object) -> Vec<Version> {
        let last = self.last_dot;
        if theirs.context.get(last.actor) <= last.counter {
            return Vec::new();
        }
        self.begin_era(0);
        let is_lost =
            |v: &&Version| v.dot.actor == last.actor && v.value().is_some() && theirs.version(v.dot).is_none();
        mine.versions.iter().filter(is_lost).cloned().collect()
    }

    /// Adds versions to an object as new writes.
    pub(super) fn write_again(
        &mut self,
        step: &mut Step<'_>,
        key: &Bytes,
        loaded: &mut Loaded,
        versions: Vec<Version>,
    ) {
        if versions.is_empty() {
            return;
        }
        let add = |version: Version| self.add_version(&mut loaded.object, version.written_at_ms, version.content);
        let dots = versions.into_iter().map(add).collect();
        self.save(step, key, loaded);
        self.replicate(key, dots, loaded.record.clone());
    }

    /// Replaces everything that this replica has of a key, as a write without a response. No values mean a delete. The
    /// next flush sends the write to the peers. Slot moves use this to import values of `source` and to remove keys.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn replace(
        &mut self,
        now: Now,
        key: &Bytes,
        values: Vec<Imported>,
        source: GroupId,
        store: &mut dyn Store,
    ) -> Result<(), Fault> {
        let effects = &mut Vec::new();
        let step = &mut Step { now, store, effects };
        let mut loaded = self.load(step, key)?;
        let object = &mut loaded.object;
        let (mut dots, mut earliest_ms) = (Vec::new(), 0);
        if self.options.conflicts == Conflicts::LastWriterWins {
            earliest_ms = object.newest_ms().saturating_add(1);
        }
        if values.is_empty() || (self.options.conflicts == Conflicts::Counter && !object.versions.is_empty()) {
            dots.push(self.delete_all(object, now.wall_ms.max(earliest_ms)));
        } else {
            object.versions.retain(|version| !version.is_seen());
        }
        for Imported { sibling, origin } in values {
            let value = Value {
                bytes: sibling.value,
                expires_at_ms: sibling.expires_at_ms,
                request: 0,
                origin: origin.map(|dot| (source, dot)),
            };
            dots.push(self.add_version(object, sibling.written_at_ms.max(earliest_ms), Content::Value(value)));
        }
        self.save(step, key, &mut loaded);
        self.replicate(key, dots, loaded.record);
        Ok(())
    }

    /// The values of a record of [`super::Table::Objects`], as [`Core::replace`] of another group takes them.
    ///
    /// # Errors
    /// The record is damaged.
    pub fn export(&self, now: Now, stored: Bytes) -> Result<Vec<Imported>, Fault> {
        Ok(decode_stored(&stored)?.visible(self.options.conflicts, now.wall_ms))
    }

    /// Posts the open batch to all peers. They receive it while the local disk is still writing it. That is safe,
    /// because a restarted replica takes a new actor.
    pub(super) fn close_batch(&mut self, now: Mono) {
        if !self.writes.is_open() {
            return;
        }
        let (entries, pending) = (
            std::mem::take(&mut self.writes.entries),
            std::mem::take(&mut self.writes.pending),
        );
        let first = self.writes.next_id;
        let encode = |(objects, id)| Body::Store { id: Some(id), objects }.encode();
        let parts: Vec<Bytes> = self.parts(entries).into_iter().zip(first..).map(encode).collect();
        self.writes.next_id += parts.len() as u64;
        for node in &self.others {
            let peer = self.peers.entry(*node).or_default();
            parts.iter().for_each(|part| peer.ask(now, part.clone()));
        }
        if pending.is_empty() {
            return;
        }
        // A batch that has changed nothing still needs a local write, because that write completes it.
        self.disk.dirty = true;
        let batch = Batch {
            parts,
            write: self.disk.barrier(),
            stored: Vec::new(),
            pending,
            first_sent: now,
            last_sent: now,
        };
        self.writes.batches.insert(first, batch);
    }

    pub(super) fn on_store(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        header: &Header,
        id: Option<u64>,
        objects: &Objects,
    ) -> Result<(), Fault> {
        let Some(sender) = self.sender(header, objects) else {
            return Ok(());
        };
        let (ranges, mut accepted) = (self.state.clock.ranges(), true);
        for entry in &objects.entries {
            accepted &= self.merge_entry(step, &sender, entry)?.is_some();
        }
        if self.state.clock.ranges() > ranges.max(self.state.clock.actors().len()) || !accepted {
            self.probe_soon(step.now.mono, from);
        }
        let Some(id) = id.filter(|_| accepted) else {
            return Ok(());
        };
        let responder = self.responder();
        let stored = Body::Stored { id, responder };
        if planted!(self, AcknowledgeBeforePersist) {
            self.peer(from).post(stored.encode());
        } else {
            self.post_when_durable(from, &stored);
        }
        Ok(())
    }

    pub(super) fn on_stored(&mut self, step: &mut Step<'_>, from: NodeId, id: u64, responder: Responder) {
        let peer = self.peer(from);
        peer.answered();
        peer.durable_version = peer.durable_version.max(responder.version);
        let Some((&first, batch)) = self.writes.batches.range_mut(..=id).next_back() else {
            return;
        };
        let stored = (Member::new(from, responder.data), id);
        if id - first < batch.parts.len() as u64 && !batch.stored.contains(&stored) {
            batch.stored.push(stored);
            self.complete(step, first);
        }
    }

    pub(super) fn complete_persisted_writes(&mut self, step: &mut Step<'_>) {
        while let Some((&id, batch)) = self.writes.batches.range(self.writes.durable + 1..).next()
            && batch.write <= self.disk.persisted
        {
            self.writes.durable = id;
            self.complete(step, id);
        }
    }

    /// Answers the requests of a batch that have their quorum under the current configuration.
    fn complete(&mut self, step: &mut Step<'_>, id: u64) {
        let (quorum, me) = (self.write_quorum(), Member::new(self.options.node, self.state.data));
        let is_fenced = self.is_fenced();
        let Some(batch) = self.writes.batches.get_mut(&id).filter(|_| !is_fenced) else {
            return;
        };
        let has_stored = |member: &&Member| match **member == me {
            true => batch.write <= self.disk.persisted,
            false => batch.is_stored_by(**member),
        };
        let members = self.state.membership.in_sync.iter();
        let replicas: Vec<NodeId> = members.filter(has_stored).map(|member| member.node).collect();
        for write in batch
            .pending
            .extract_if(.., |write| write.asked.max(quorum) <= replicas.len())
        {
            let reply = Reply {
                answer: Answer::Written(write.results),
                achieved: Level::Eventual,
                replicas: replicas.clone(),
                quorum: QuorumReceipt {
                    required: write.asked.max(quorum) as u32,
                    siblings: write.siblings,
                    clock: write.clock,
                },
                staleness: None,
                basis: StalenessBasis::None,
                rounds: u32::from(replicas != [me.node]),
            };
            let (id, result) = (write.id, Ok(reply));
            step.effects.push(Effect::Reply { id, result });
            self.writes.waiting -= 1;
        }
        if batch.pending.is_empty() {
            self.writes.batches.remove(&id);
        }
    }

    /// Gives up writes at their deadlines, and repeats unanswered batches at doubling intervals.
    pub(super) fn tick_writes(&mut self, step: &mut Step<'_>) {
        let now = step.now.mono;
        let ids: Vec<u64> = self.writes.batches.keys().copied().collect();
        ids.into_iter().for_each(|id| self.complete(step, id));
        self.abandon_writes(step, now);
        for batch in self.writes.batches.values_mut() {
            let interval = batch.last_sent.since(batch.first_sent).max(self.options.retry_after);
            if now.since(batch.last_sent) < interval {
                continue;
            }
            batch.last_sent = now;
            let members = self.state.membership.in_sync.iter();
            for member in members.filter(|member| member.node != self.options.node && !batch.is_stored_by(**member)) {
                let peer = self.peers.entry(member.node).or_default();
                batch.parts.iter().for_each(|part| peer.ask(now, part.clone()));
            }
        }
    }

    /// Answers the writes whose deadline is at most `until` with an unknown outcome.
    pub(super) fn abandon_writes(&mut self, step: &mut Step<'_>, until: Mono) {
        let Writes { batches, waiting, .. } = &mut self.writes;
        batches.retain(|_, batch| {
            for write in batch.pending.extract_if(.., |write| write.deadline <= until) {
                let reason = "too few replicas have confirmed the write in time; it can still spread".to_owned();
                let (id, result) = (write.id, Err(RequestError::Unknown { reason }));
                step.effects.push(Effect::Reply { id, result });
                *waiting -= 1;
            }
            !batch.pending.is_empty()
        });
    }
}

fn count_of(object: &Object, wall_ms: u64) -> Option<i64> {
    counter::parse(&object.visible(Conflicts::Counter, wall_ms).first()?.sibling.value)
}

pub(super) fn invalid(reason: &str) -> RequestError {
    let reason = reason.to_owned();
    RequestError::Invalid { reason }
}
