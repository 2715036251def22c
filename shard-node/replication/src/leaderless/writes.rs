//! Puts, deletes and increments. All writes between two flushes share one message and one acknowledgement per peer.

use super::attempts::{Attempt, Change};
use super::context::{Context, MAX_CONTEXT_ENTRIES};
use super::contract::{Effect, Fault, Reply, RequestId, Store};
use super::core::{Core, Step};
use super::counter;
use super::marks::{Mark, Request};
use super::message::{Body, Entry, Header, Objects, Responder};
use super::object::{Content, Imported, Object, Tombstone, Value, Version};
use super::records::{Loaded, decode_stored};
use bytes::Bytes;
use fulcrum_types::{
    Answer, Conflicts, Dot, GroupId, Level, MAX_SIBLINGS, Member, Mono, Mutation, NodeId, Now, QuorumReceipt,
    RequestError, StalenessBasis, VersionVector, WriteId, WriteOutcome,
};
use std::collections::{BTreeMap, BTreeSet};

/// The siblings of a key may have this size after each replica has added concurrent ones. It keeps an object within one
/// message.
const MERGED_BYTES: usize = 12 * 1024 * 1024;
/// Maximum number and size of the siblings that a restore writes. Every object that fits a response is smaller.
const RESTORED_MAX: (usize, usize) = (64 * MAX_SIBLINGS, 15 * 1024 * 1024);

/// Write requests that are stored locally and wait for their quorum.
#[derive(Debug)]
struct PendingWrite {
    id: RequestId,
    deadline: Mono,
    /// The quorum that the requests ask for, or 0.
    asked: usize,
    results: Vec<Result<Vec<WriteOutcome>, RequestError>>,
    rounds: u32,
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

impl Core {
    /// Applies the writes of an attempt to the local objects. The response waits for the quorum.
    pub(super) fn apply_all(&mut self, step: &mut Step<'_>, attempt: Attempt) -> Result<(), Fault> {
        let mut pending = PendingWrite {
            id: attempt.id,
            deadline: attempt.deadline,
            asked: attempt.asked,
            results: Vec::with_capacity(attempt.requests.len()),
            rounds: attempt.rounds,
            siblings: 0,
            clock: VersionVector::new(),
        };
        for request in attempt.requests {
            let result = match request {
                Ok(changes) => {
                    let outcomes = changes.iter().map(|change| self.apply(step, change, &mut pending));
                    Ok(outcomes.collect::<Result<_, _>>()?)
                }
                Err(error) => Err(error),
            };
            pending.results.push(result);
        }
        self.writes.pending.push(pending);
        self.writes.waiting += 1;
        Ok(())
    }

    /// The context of a client that has seen all versions of `object` except those that `is_hidden` selects.
    pub(super) fn context_for(&self, object: &Object, is_hidden: impl Fn(&Version) -> bool) -> Context {
        Context { timeline: self.timeline(), ..Context::of(self.options.group, object, &self.state.floor, is_hidden) }
    }

    /// Applies one write to the local object. If an earlier attempt was applied, it only replicates the object.
    fn apply(
        &mut self,
        step: &mut Step<'_>,
        change: &Change,
        pending: &mut PendingWrite,
    ) -> Result<WriteOutcome, Fault> {
        let key = &change.op.key;
        let mut loaded = self.load(step, key)?;
        let dots = match self.earlier_attempt(step, change, &loaded)? {
            Some(mut entry) => {
                // The session and the quorum need a dot that stands for the object and the marks.
                let dot = self.next_dot();
                entry.dots.push((dot, std::mem::take(&mut entry.marks)));
                self.replicate_entry(step, entry)?;
                vec![dot]
            }
            None => {
                let before: Vec<Request> = loaded.object.requests().collect();
                let dots = match self.mutate(step, &mut loaded.object, change) {
                    Ok(dots) => dots,
                    Err(outcome) => return Ok(outcome),
                };
                self.label(&mut loaded.object, change, before);
                self.save(step, key, &mut loaded);
                self.replicate(step, key, &dots, &loaded)?;
                dots
            }
        };
        dots.iter().for_each(|dot| pending.clock.observe(*dot));
        let (object, conflicts) = (&loaded.object, self.options.conflicts);
        let siblings = object.value_count(conflicts) as u32;
        pending.siblings = pending.siblings.max(siblings);
        if change.op.is_increment() {
            let (version, value) = (fulcrum_types::Version(0), count_of(object, step.now.wall_ms).unwrap_or(0));
            return Ok(WriteOutcome::Incremented { version, value });
        }
        let hides_others = conflicts == Conflicts::Siblings;
        let is_own = |v: &Version| dots.contains(&v.dot) || (v.request.is_some() && v.request == change.request);
        let mut context = self.context_for(object, |v| hides_others && v.has_data() && !is_own(v));
        if context.requests.len() < MAX_CONTEXT_ENTRIES {
            let own =
                change.request.filter(|own| !context.requests.contains(own) && change.op.mutation.value().is_some());
            context.requests.extend(own);
        }
        let context = context.encode(key);
        Ok(WriteOutcome::Stored { context, siblings })
    }

    /// Returns the entry that gives the peers an earlier attempt of a write, if this replica knows one.
    fn earlier_attempt(&self, step: &mut Step<'_>, change: &Change, loaded: &Loaded) -> Result<Option<Entry>, Fault> {
        let Some(request) = change.request else {
            return Ok(None);
        };
        let mut entry = Entry::new(change.op.key.clone(), loaded.record.clone());
        let copies = loaded.object.versions.iter().filter(|v| v.request == Some(request));
        entry.dots.extend(copies.map(|copy| (copy.dot, copy.marks.clone())));
        for mark in [Mark::applied(request), Mark::replaced(request)] {
            if !step.has_mark(mark)? {
                break;
            }
            entry.marks = vec![mark];
        }
        if entry.dots.is_empty() && entry.marks.is_empty() {
            return Ok(None);
        }
        let named = change.context.iter().flat_map(|context| &context.requests);
        let replaced = named.filter(|other| **other != request);
        entry.marks.extend(replaced.copied().map(Mark::replaced));
        Ok(Some(entry))
    }

    /// Gives the newest version its request and its marks. The object had the requests `before`.
    fn label(&self, object: &mut Object, change: &Change, before: Vec<Request>) {
        let named = change.context.iter().flat_map(|context| &context.requests);
        let mut replaced: BTreeSet<Request> = named.copied().chain(before).collect();
        for request in object.requests().chain(change.request) {
            replaced.remove(&request);
        }
        let Some(version) = object.version_mut(self.last_dot) else {
            return;
        };
        version.marks = replaced.into_iter().map(Mark::replaced).collect();
        // A sibling that never expires stays until another write marks it. Repeating a delete of siblings is harmless.
        let (is_named, is_marked) = match self.options.conflicts {
            Conflicts::Siblings => (version.has_data(), version.value().is_some_and(|v| v.expires_at_ms != 0)),
            Conflicts::LastWriterWins => (true, true),
            Conflicts::Counter => (false, true),
        };
        version.request = change.request.filter(|_| is_named);
        let added = match change.op.mutation {
            Mutation::Increment { by, .. } => Some(by),
            _ => None,
        };
        let own = change.request.filter(|_| is_marked).map(Mark::applied);
        version.marks.extend(own.map(|mark| Mark { added, ..mark }));
    }

    /// Changes an object and returns the new dots. A rejected write takes no dot, and the caller drops the object.
    fn mutate(&mut self, step: &Step<'_>, object: &mut Object, change: &Change) -> Result<Vec<Dot>, WriteOutcome> {
        let (mutation, context) = (&change.op.mutation, change.context.as_ref());
        let wall_ms = change.arrival.as_ref().map_or(step.now.wall_ms, |(at_ms, _)| *at_ms);
        let at_arrival = change.arrival.as_ref().filter(|_| !change.follows_own_write);
        let at_arrival = at_arrival.map(|(_, object)| object);
        if let Mutation::Increment { by, .. } = mutation {
            return self.increment(object, *by, wall_ms);
        }
        // A merge can exceed the limit. The contexts of the merged object must still be accepted.
        let entries_max = context.map_or(0, |_| self.context_entries(object).max(MAX_CONTEXT_ENTRIES));
        // Applying a context takes quadratic time, so reject one at once that is far too large.
        let named = context.map_or(0, |context| context.seen.len().max(context.except.len()));
        if named > 2 * entries_max + self.state.floor.len() {
            return Err(WriteOutcome::TooManySiblings);
        }
        let count = object.distinct_values().count();
        let (mut dots, mut written_at_ms) = (Vec::new(), wall_ms);
        match self.options.conflicts {
            Conflicts::Siblings => self.remove_seen(object, context, step.passed_ms),
            Conflicts::LastWriterWins => {
                // A write that has seen another one must beat whatever that one has beaten.
                let seen_ms = context.map_or(0, |context| context.newest_ms);
                let seen_ms = seen_ms.max(at_arrival.unwrap_or(object).newest_ms());
                written_at_ms = wall_ms.max(seen_ms.saturating_add(1));
                // A write that has not arrived may have replaced this request. The winner then stays, hidden.
                let may_lack_mark = change.request.is_some() && !self.state.clock.base().covers_all(&object.context);
                let kept = object.winner().filter(|_| may_lack_mark).map(|winner| winner.dot);
                self.remove_seen(object, context, 0);
                object.versions.retain(|v| !v.is_seen() || v.written_at_ms > written_at_ms || Some(v.dot) == kept);
            }
            Conflicts::Counter => dots.push(match at_arrival {
                Some(seen) => self.delete_counted(object, seen.clone(), wall_ms),
                None => self.delete_all(object, wall_ms),
            }),
        }
        if context.is_some() && dots.is_empty() && self.context_entries(object) > entries_max {
            return Err(WriteOutcome::TooManySiblings);
        }
        let content = match mutation.value() {
            Some(value) => {
                // The limits count the copies of a retried write once.
                let others = object.distinct_values().filter_map(Version::value);
                let (new_count, new_bytes) =
                    others.fold((1, value.len()), |(count, bytes), other| (count + 1, bytes + other.bytes.len()));
                let writers = 1 + self.others.len() + self.state.departed.len();
                let max_bytes = MERGED_BYTES / writers.max(self.options.replication_factor).max(3);
                let (max_count, max_bytes) =
                    if change.op.is_restore() { RESTORED_MAX } else { (MAX_SIBLINGS, max_bytes) };
                if new_count > max_count.max(count) || (new_count > 1 && new_bytes > max_bytes) {
                    return Err(WriteOutcome::TooManySiblings);
                }
                Content::Value(Value {
                    bytes: value.clone(),
                    expires_at_ms: mutation.expires_at_ms(wall_ms, None),
                    origin: None,
                })
            }
            None if dots.is_empty() => Content::Deleted(Tombstone::default()),
            None => return Ok(dots),
        };
        dots.push(self.add_version(object, written_at_ms, content));
        Ok(dots)
    }

    /// The number of actors that a stored object would name, or of its unseen siblings if that is higher.
    fn context_entries(&self, object: &Object) -> usize {
        let actors = object.context.iter().filter(|dot| !self.state.floor.covers(*dot));
        let unseen = object.versions.iter().filter(|version| !version.is_seen());
        actors.count().max(unseen.count())
    }

    /// Removes the versions that the client has seen. With siblings, it also removes tombstones and the values that
    /// have expired at `passed_ms`.
    fn remove_seen(&self, object: &mut Object, context: Option<&Context>, passed_ms: u64) {
        let (own, foreign) = match context {
            Some(context) if context.group == self.options.group => (Some(context), None),
            other => (None, other),
        };
        if let Some(context) = own {
            object.merge(&self.state.floor, &context.to_object(), &VersionVector::new());
        }
        let was_seen = |version: &Version| {
            let (named, moved) = (context.zip(version.request), version.value().and_then(|v| v.origin));
            named.is_some_and(|(context, request)| context.requests.contains(&request))
                || (foreign.zip(moved))
                    .is_some_and(|(context, (group, dot))| context.group == group && context.covers(dot))
        };
        let is_garbage = |version: &Version| match version.value() {
            Some(value) => value.is_expired(passed_ms),
            None => version.is_seen() && self.options.conflicts == Conflicts::Siblings,
        };
        object.versions.retain(|version| !was_seen(version) && !is_garbage(version));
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
        object.add(Version::new(dot, wall_ms, content));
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

    /// Deletes the increments that an earlier state of a counter contains. Later ones stay, like concurrent ones.
    fn delete_counted(&mut self, object: &mut Object, mut seen: Object, written_at_ms: u64) -> Dot {
        object.versions.retain(|version| seen.version(version.dot).is_none());
        let tombstone = counter::delete(&mut seen, self.state.clock.retired, self.state.clock.forgotten);
        self.add_version(object, written_at_ms, Content::Deleted(tombstone))
    }

    pub(super) fn add_version(&mut self, object: &mut Object, written_at_ms: u64, content: Content) -> Dot {
        let dot = self.next_dot();
        object.add(Version::new(dot, written_at_ms, content));
        dot
    }

    pub(super) fn next_dot(&mut self) -> Dot {
        self.last_dot.counter += 1;
        self.last_dot
    }

    /// Lists new writes of a key, and adds its record to the open batch.
    pub(super) fn replicate(
        &mut self,
        step: &mut Step<'_>,
        key: &Bytes,
        dots: &[Dot],
        loaded: &Loaded,
    ) -> Result<(), Fault> {
        let marks_of = |dot| loaded.object.version(dot).map(|version| version.marks.clone());
        let mut entry = Entry::new(key.clone(), loaded.record.clone());
        entry.dots = dots.iter().map(|dot| (*dot, marks_of(*dot).unwrap_or_default())).collect();
        self.replicate_entry(step, entry)
    }

    pub(super) fn replicate_entry(&mut self, step: &mut Step<'_>, entry: Entry) -> Result<(), Fault> {
        self.list_entry(step, &entry)?;
        self.writes.entries.push(entry);
        Ok(())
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
    ) -> Result<(), Fault> {
        if versions.is_empty() {
            return Ok(());
        }
        let add = |version: Version| {
            let dot = self.next_dot();
            loaded.object.add(Version { dot, ..version });
            dot
        };
        let dots: Vec<Dot> = versions.into_iter().map(add).collect();
        self.save(step, key, loaded);
        self.replicate(step, key, &dots, loaded)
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
        let step = &mut self.begin_step(now, store, effects);
        let mut loaded = self.load(step, key)?;
        let object = &mut loaded.object;
        let (mut dots, mut earliest_ms) = (Vec::new(), 0);
        if self.options.conflicts == Conflicts::LastWriterWins {
            earliest_ms = object.newest_ms().saturating_add(1);
        }
        if values.is_empty() || (self.options.conflicts == Conflicts::Counter && !object.versions.is_empty()) {
            dots.push(self.delete_all(object, step.now.wall_ms.max(earliest_ms)));
        } else {
            object.versions.retain(|version| !version.is_seen());
        }
        for Imported { sibling, origin, request } in values {
            let value = Value {
                bytes: sibling.value,
                expires_at_ms: sibling.expires_at_ms,
                origin: origin.map(|dot| (source, dot)),
            };
            let version = Version::new(self.next_dot(), sibling.written_at_ms.max(earliest_ms), Content::Value(value));
            dots.push(version.dot);
            object.add(Version { request, ..version });
        }
        self.save(step, key, &mut loaded);
        self.replicate(step, key, &dots, &loaded)
    }

    /// The values of a record of [`super::Table::Objects`], as [`Core::replace`] of another group takes them. They
    /// include expired values, because removing those needs the clocks of all replicas.
    ///
    /// # Errors
    /// The record is damaged.
    pub fn export(&self, stored: Bytes) -> Result<Vec<Imported>, Fault> {
        Ok(decode_stored(&stored)?.visible(self.options.conflicts, 0))
    }

    /// Posts the open batch to all peers. They receive it while the local disk is still writing it. That is safe,
    /// because a restarted replica takes a new actor.
    pub(super) fn close_batch(&mut self, now: Mono) {
        if !self.writes.is_open() {
            return;
        }
        let (entries, pending) = (std::mem::take(&mut self.writes.entries), std::mem::take(&mut self.writes.pending));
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
        let batch =
            Batch { parts, write: self.disk.barrier(), stored: Vec::new(), pending, first_sent: now, last_sent: now };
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
        let Some(id) = id.filter(|_| accepted && !self.is_leaving()) else {
            return Ok(());
        };
        let responder = self.responder();
        let stored = Body::Stored { id, responder };
        self.post_when_durable(from, &stored);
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
        let (is_fenced, needs_own_copy) = (self.is_fenced(), self.needs_own_copy());
        let Some(batch) = self.writes.batches.get_mut(&id).filter(|_| !is_fenced) else {
            return;
        };
        if needs_own_copy && batch.write > self.disk.persisted {
            return;
        }
        let has_stored = |member: &&Member| {
            if **member == me { batch.write <= self.disk.persisted } else { batch.is_stored_by(**member) }
        };
        let members = self.state.membership.in_sync.iter();
        let replicas: Vec<NodeId> = members.filter(has_stored).map(|member| member.node).collect();
        for write in batch.pending.extract_if(.., |write| write.asked.max(quorum) <= replicas.len()) {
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
                rounds: write.rounds + u32::from(replicas != [me.node]),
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
