//! Marks make all attempts of a write the same write, wherever and whenever they arrive.
//!
//! Two replicas can each accept an attempt, so a write can have several *copies* with different dots. A causal context
//! covers only the copy that its client has seen. Replicas therefore also identify writes by their [`Request`], and
//! keep a [`Mark`] for each request that an object no longer shows.
//!
//! - A write marks the requests that it replaces. Its marks travel with its dot, so every replica gets them.
//! - An attempt of a request that has a copy or a mark changes nothing.
//! - A replica drops a copy of a replaced request, and cancels all copies of an increment but one.
//! - Some reads and writes must not rely on one replica's marks. They first send an [`Inquiry`] to the peers.

use super::codec::{mix, mix_bytes};
use super::contract::{Fault, Store, Table};
use super::core::{Core, Step};
use super::counter::{self, Increment};
use super::message::{Body, Entry, Header, Known};
use super::object::{Content, Object, Tombstone, Version};
use super::records::Loaded;
use bytes::Bytes;
use fulcrum_types::{Conflicts, Dot, IdempotencyKey, Mono, NodeId, Now, SLOTS, Slot, VersionVector, codec};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// A request's hash starts with this many bits of its key's slot.
const SLOT_BITS: u32 = (SLOTS as u64).ilog2();
/// Maximum size of the objects in the response to an inquiry.
const KNOWN_BYTES: usize = 4 * 1024 * 1024;
/// One dot carries at most this many imported marks.
const IMPORTS_PER_DOT: usize = 64;

/// Names the write of one key in one client request. It is the same in all attempts, however a batch is split.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Request {
    /// The slot of the key, followed by a hash of the client and the key.
    #[serde(with = "codec::fixed")]
    pub hash: u64,
    /// The sequence number of the idempotency key.
    pub sequence: u64,
}

impl Request {
    /// `earlier` counts the writes of the same key that precede this one in its batch.
    pub(super) fn new(idempotency: IdempotencyKey, key: &[u8], slot: Slot, earlier: u64) -> Self {
        let hash = mix_bytes(mix(mix(0, idempotency.client.0), earlier), key);
        Self {
            hash: u64::from(slot.0) << (u64::BITS - SLOT_BITS) | hash >> SLOT_BITS,
            sequence: idempotency.sequence.0,
        }
    }

    /// The slot of the written key.
    #[must_use]
    pub fn slot(self) -> Slot {
        Slot((self.hash >> (u64::BITS - SLOT_BITS)) as u16)
    }

    /// Decodes a key of [`Table::Marks`].
    #[must_use]
    pub fn from_key(key: &[u8]) -> Option<Self> {
        let (hash, sequence) = key.split_first_chunk()?;
        Some(Self { hash: u64::from_be_bytes(*hash), sequence: u64::from_be_bytes(sequence.try_into().ok()?) })
    }

    fn key(self) -> [u8; 16] {
        (u128::from(self.hash) << 64 | u128::from(self.sequence)).to_be_bytes()
    }
}

/// States that a request was applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Mark {
    pub request: Request,
    /// Whether another write has replaced it.
    pub is_replaced: bool,
    /// The amount, if the write that carries the mark is an increment of this request.
    pub added: Option<i64>,
}

impl Mark {
    pub(super) fn applied(request: Request) -> Self {
        Self { request, is_replaced: false, added: None }
    }

    pub(super) fn replaced(request: Request) -> Self {
        Self { is_replaced: true, ..Self::applied(request) }
    }
}

/// A record of [`Table::Marks`].
struct Stored {
    mark: Mark,
    stored_at_ms: u64,
    /// The write that carries the mark. `None` if the replica has the mark before it has that dot.
    dot: Option<Dot>,
}

impl Stored {
    fn increment(&self) -> Option<Increment> {
        self.dot.zip(self.mark.added.map(i128::from))
    }

    /// Of two records of a request, the one with the higher rank stays.
    fn rank(&self) -> impl Ord {
        (self.mark.is_replaced, self.increment().map(Reverse), self.dot.is_some())
    }

    /// Omits the request, which is the key of the record.
    fn encode(&self) -> Bytes {
        codec::encode(&(self.mark.is_replaced, self.mark.added, self.stored_at_ms, self.dot))
    }

    fn decode(request: Request, record: &[u8]) -> Option<Self> {
        let (is_replaced, added, stored_at_ms, dot) = codec::decode(record).ok()?;
        Some(Self { mark: Mark { request, is_replaced, added }, stored_at_ms, dot })
    }
}

/// Asks the peers which of some marks they have.
#[derive(Debug, Default)]
pub(super) struct Inquiry {
    /// Each mark with its key.
    pub marks: BTreeSet<(Bytes, Mark)>,
    pub asked: Option<Mono>,
    /// The peers whose marks this replica now has.
    pub responders: Vec<NodeId>,
}

impl Inquiry {
    pub(super) fn count(&mut self, responder: Option<NodeId>) {
        let responder = responder.filter(|node| !self.responders.contains(node));
        self.responders.extend(responder);
    }
}

/// Progress of the removal of old marks.
#[derive(Debug)]
pub(super) enum MarkSweep {
    /// The last pass ended at this time.
    Ended(Mono),
    /// A pass continues at this key.
    At(Bytes),
}

impl Step<'_> {
    fn stored_mark(&mut self, request: Request) -> Result<Option<Stored>, Fault> {
        let record = self.store.get(Table::Marks, &request.key())?;
        let decode = |record: Bytes| Stored::decode(request, &record).ok_or(Fault::Damaged(Table::Marks));
        record.map(decode).transpose()
    }

    /// Whether the replica has this mark, or one that implies it.
    pub(super) fn has_mark(&mut self, mark: Mark) -> Result<bool, Fault> {
        let stored = self.stored_mark(mark.request)?;
        Ok(stored.is_some_and(|stored| stored.mark.is_replaced || !mark.is_replaced))
    }
}

impl Core {
    /// Stores the marks of the write `dot`. If that write is a second copy of an increment, returns both copies.
    pub(super) fn remember(
        &mut self,
        step: &mut Step<'_>,
        dot: Option<Dot>,
        marks: &[Mark],
    ) -> Result<Option<(Increment, Increment)>, Fault> {
        let (stored_at_ms, mut copies) = (step.now.wall_ms, None);
        for &mark in marks {
            let new = Stored { mark, stored_at_ms, dot };
            let old = if mark.is_replaced && dot.is_some() { None } else { step.stored_mark(mark.request)? };
            copies = copies.or(old.as_ref().and_then(Stored::increment).zip(new.increment()));
            if old.is_none_or(|old| old.rank() < new.rank()) {
                step.store.set(Table::Marks, &mark.request.key(), Some(new.encode()));
                self.disk.dirty = true;
            }
        }
        Ok(copies.filter(|(old, new)| old != new))
    }

    /// Cancels the second copies of increments that have arrived, by one write per key.
    pub(super) fn cancel_copies(&mut self, step: &mut Step<'_>) -> Result<(), Fault> {
        for (key, copies) in std::mem::take(&mut self.copied_increments) {
            let mut loaded = self.load(step, &key)?;
            let Some(tombstone) = counter::cancel(&mut loaded.object, &self.state.floor, &copies) else {
                continue;
            };
            let dot = self.add_version(&mut loaded.object, 0, Content::Deleted(tombstone));
            self.save(step, &key, &mut loaded);
            self.replicate(step, &key, &[dot], &loaded)?;
            // The tombstone stays until the totals of this era are combined.
            self.state.awaited = self.state.awaited.max(self.state.era);
        }
        Ok(())
    }

    /// Stores a page of a full copy. Marks above `floor` arrive with their writes. Without its write, a mark would make
    /// the replica acknowledge a retry of a write that it lacks.
    pub(super) fn copy_marks(
        &mut self,
        step: &mut Step<'_>,
        entries: &[Entry],
        floor: &VersionVector,
    ) -> Result<(), Fault> {
        for entry in entries {
            let decoded = Request::from_key(&entry.key).and_then(|request| Stored::decode(request, &entry.object));
            if let Some(Stored { mark, dot, .. }) = decoded
                && dot.is_some_and(|dot| floor.covers(dot))
            {
                self.remember(step, dot, &[mark])?;
            }
        }
        Ok(())
    }

    /// Marks requests that another group has applied, as writes without a key. Slot moves use this.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn import_marks(&mut self, now: Now, requests: &[Request], store: &mut dyn Store) -> Result<(), Fault> {
        let effects = &mut Vec::new();
        let step = &mut self.begin_step(now, store, effects);
        for requests in requests.chunks(IMPORTS_PER_DOT) {
            let mut entry = Entry::new(Bytes::new(), Bytes::new());
            let marks = requests.iter().copied().map(Mark::applied).collect();
            entry.dots.push((self.next_dot(), marks));
            self.replicate_entry(step, entry)?;
        }
        Ok(())
    }

    /// The versions that may be copies of a replaced request. Once all replicas have a copy, a replacing write removes
    /// it directly. A copy can be alone: garbage collection does not wait for a removed replica.
    pub(super) fn doubted<'a>(&'a self, object: &'a Object) -> impl Iterator<Item = (&'a Version, Request)> {
        let is_doubted = |version: &&Version| {
            let is_imported = version.value().is_some_and(|value| value.origin.is_some());
            !is_imported && !self.state.floor.covers(version.dot)
        };
        let versions = object.versions.iter().filter(is_doubted);
        versions.filter_map(|version| Some((version, version.request?)))
    }

    /// The versions of a peer's object whose request this replica has applied and then collected. Only a removed
    /// replica can supply such a copy. Call it before the merge, which adds the marks of these versions.
    pub(super) fn collected(&self, step: &mut Step<'_>, mine: &Object, theirs: &Object) -> Result<Vec<Dot>, Fault> {
        let mut copies = Vec::new();
        // A full copy stores the marks before the objects.
        for (version, request) in self.doubted(theirs).filter(|_| self.has_been_ready()) {
            let may_be_collected = match self.options.conflicts {
                Conflicts::Siblings => version.value().is_some_and(|value| value.expires_at_ms != 0),
                _ => mine.newest_ms() == 0,
            };
            if may_be_collected && mine.requests().all(|own| own != request) && step.has_mark(Mark::applied(request))? {
                copies.push(version.dot);
            }
        }
        Ok(copies)
    }

    /// Removes the copies of replaced, expired and [`Core::collected`] requests, by a write.
    pub(super) fn drop_copies(
        &mut self,
        step: &mut Step<'_>,
        key: &Bytes,
        loaded: &mut Loaded,
        collected: &[Dot],
    ) -> Result<(), Fault> {
        let (object, mut copies) = (&mut loaded.object, Vec::new());
        let tombstones = object.versions.iter().filter(|version| !version.has_data());
        let expired: BTreeSet<Request> = tombstones.filter_map(|version| version.request).collect();
        for (version, request) in self.doubted(object) {
            let has_expired = version.has_data() && expired.contains(&request);
            if has_expired || collected.contains(&version.dot) || step.has_mark(Mark::replaced(request))? {
                copies.push(version.dot);
            }
        }
        // Under `last_writer_wins`, two requests in flight can each replace a copy of the other. One must stay.
        let remains = |version: &Version| version.written_at_ms > 0 && !copies.contains(&version.dot);
        let may_drop = self.options.conflicts == Conflicts::Siblings || object.versions.iter().any(remains);
        copies.retain(|dot| may_drop || collected.contains(dot));
        if copies.is_empty() {
            return Ok(());
        }
        object.versions.retain(|version| !copies.contains(&version.dot));
        let dot = self.add_version(object, 0, Content::Deleted(Tombstone::default()));
        self.save(step, key, loaded);
        self.replicate(step, key, &[dot], loaded)
    }

    /// Sends an inquiry to all members, unless it was sent less than `retry_after` ago.
    pub(super) fn inquire(&mut self, step: &mut Step<'_>, id: u64, inquiry: &mut Inquiry) -> Result<(), Fault> {
        let now = step.now.mono;
        if inquiry.asked.is_some_and(|at| now.since(at) < self.options.retry_after) {
            return Ok(());
        }
        let (is_repeated, mut marks) = (inquiry.asked.replace(now).is_some(), Vec::new());
        for (key, mark) in &inquiry.marks {
            // A response can be too large for one message. The next one omits what has arrived.
            if !is_repeated || !step.has_mark(*mark)? {
                marks.push((key.clone(), *mark));
            }
        }
        self.ask_members(now, &Body::Inquire { id, marks }.encode());
        Ok(())
    }

    /// Returns each mark that this replica has, with the object that shows the effect of the marking write.
    pub(super) fn on_inquire(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        id: u64,
        marks: Vec<(Bytes, Mark)>,
    ) -> Result<(), Fault> {
        let (mut entries, mut bytes, mut is_complete) = (Vec::new(), 0, true);
        for (key, mark) in marks.into_iter().filter(|_| self.state.ready) {
            if !step.has_mark(mark)? {
                continue;
            }
            let mut entry = Entry::new(key.clone(), step.record(&key)?);
            entry.marks.push(mark);
            bytes += entry.size();
            if bytes > KNOWN_BYTES && !entries.is_empty() {
                is_complete = false;
                break;
            }
            entries.push(entry);
        }
        let known = Known { id, responder: self.responder(), objects: self.objects(entries), is_complete };
        self.peer(from).post(Body::Known(known).encode());
        Ok(())
    }

    pub(super) fn on_known(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        header: &Header,
        known: &Known,
    ) -> Result<(), Fault> {
        self.peer(from).answered();
        let sender = self.sender(header, &known.objects);
        let Some(sender) = sender.filter(|_| self.counts_for_reads(from, known.responder)) else {
            return Ok(());
        };
        let mut counts = known.is_complete;
        for entry in &known.objects.entries {
            counts &= self.merge_entry(step, &sender, entry)?.is_some();
        }
        let responder = counts.then_some(from);
        self.resume_attempts(step, known.id, responder)?;
        self.resume_inquiring_read(step, known.id, responder, !known.objects.entries.is_empty())
    }

    /// Examines up to `limit` marks, and removes the old ones. A pass begins every `remember_for`. A replica
    /// that discards its data removes all.
    pub(super) fn sweep_marks(&mut self, step: &mut Step<'_>, limit: usize) -> Result<(), Fault> {
        let start = match &self.mark_sweep {
            MarkSweep::Ended(at) if step.now.mono.since(*at) < self.options.remember_for => return Ok(()),
            MarkSweep::Ended(_) => Bytes::new(),
            MarkSweep::At(key) => key.clone(),
        };
        let until_ms = self.forget_until_ms(step.own_wall_ms);
        let page = step.try_read(|step| step.records(Table::Marks, (&start, &[]), limit, usize::MAX));
        let Some((records, next)) = page? else {
            return Ok(());
        };
        for (key, record) in records {
            let stored = Request::from_key(&key).and_then(|request| Stored::decode(request, &record));
            let stored = stored.ok_or(Fault::Damaged(Table::Marks))?;
            if stored.stored_at_ms < until_ms || self.state.discarding {
                step.store.set(Table::Marks, &key, None);
                self.disk.dirty = true;
            }
        }
        self.mark_sweep = next.map_or(MarkSweep::Ended(step.now.mono), MarkSweep::At);
        Ok(())
    }

    /// Marks from before this time are old by the clocks of all replicas. A replica that is down or cut off can hold a
    /// copy, so only a report whose writes this replica has can advance the time.
    fn forget_until_ms(&self, own_wall_ms: u64) -> u64 {
        let reported = |node: &NodeId| Some(self.peers.get(node)?.covered.as_ref()?.wall_ms);
        let partners = self.partners();
        let clocks = partners.iter().map(|node| reported(node).unwrap_or(0));
        let remember_ms = u64::try_from(self.options.remember_for.as_millis()).unwrap_or(u64::MAX);
        clocks.fold(own_wall_ms, u64::min).saturating_sub(remember_ms)
    }
}
