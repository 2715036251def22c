//! Gets and scans. The replica merges what its peers return into its own store, and then answers from that store.
//!
//! A read therefore repairs the replica that serves it. The replica also sends the merged object to each peer that
//! returned less. A response waits until its writes are durable here, so that a session never sees a write vanish.

use super::attempts::invalid;
use super::collect::last_dot_below;
use super::contract::{Effect, Fault, Reply, RequestId, Table};
use super::copy::digest;
use super::core::{Core, Step};
use super::marks::{Inquiry, Mark};
use super::message::{Body, Entry, Fetch, Header, Objects, Page};
use super::object::{Object, Version};
use super::records::decode_stored;
use bytes::Bytes;
use fulcrum_types::{
    Answer, Conflicts, Dot, KeyRange, Level, Mode, Mono, NodeId, Now, Query, QuorumReceipt, ReadRequest, RequestError,
    ScanQuery, Siblings, StalenessBasis, VersionVector, WriteId,
};
use std::collections::BTreeSet;
use std::time::Duration;

/// Maximum size of the objects that a get of several keys returns.
const GET_BYTES: usize = 8 * 1024 * 1024;
/// A read that waits for peers keeps a draft up to this size. Thousands can wait, so larger ones are read again.
const KEPT_DRAFT_BYTES: usize = 16 * 1024;
/// If the first round of a scan finds no row, a second one examines this many records more than it may return. There is
/// no third round. The first round examines no extra records, because peers would send them again for the next page.
const SKIPPED_IN_SECOND_ROUND: usize = 512;

/// The response to a read as the local store gave it at one moment.
#[derive(Debug)]
struct Draft {
    answer: Answer,
    siblings: usize,
    /// The write after which the response is durable.
    after: WriteId,
    /// What [`Core::fresh_at`] was at that moment.
    fresh_at: Option<Mono>,
    /// The store covered the session's clock at that moment.
    covers_session: bool,
    /// The marks that would show a version of the response to be a copy of a replaced request.
    doubts: BTreeSet<(Bytes, Mark)>,
}

/// A read that waits for peers or for the disk.
#[derive(Debug)]
pub(super) struct PendingRead {
    id: RequestId,
    /// A scan's range shrinks after a round without rows.
    request: ReadRequest,
    deadline: Mono,
    waiting_since: Mono,
    /// When the replica last asked its peers.
    asked: Option<Mono>,
    rounds: u32,
    /// The peers whose objects are merged.
    responders: Vec<NodeId>,
    /// The union of their bases, if the session needs them.
    bases: VersionVector,
    /// A scan ends at this boundary, because the page of a responder ended there.
    cut: Option<Bytes>,
    /// How many records a round of a scan examines beyond its limit.
    skips: usize,
    /// The writes that the response depends on.
    clock: VersionVector,
    /// The siblings that the last draft names in its contexts, but lacks. They may have replaced a write which the read
    /// must not miss, so such a draft needs the responses of a complete quorum.
    missing: Vec<Dot>,
    /// The siblings that were missing when the replica began to ask its peers.
    sought: Vec<Dot>,
    /// The doubts of the next draft.
    doubts: BTreeSet<(Bytes, Mark)>,
    inquiry: Inquiry,
    draft: Option<Draft>,
}

impl PendingRead {
    fn lacks_sibling(&self) -> bool {
        !self.missing.is_empty()
    }

    fn reply(self, step: &mut Step<'_>, result: Result<Reply, RequestError>) {
        step.effects.push(Effect::Reply { id: self.id, result });
    }
}

/// What a read needs next.
enum Next {
    Peers,
    Inquiry,
    Disk(WriteId),
    Done(Result<Reply, RequestError>),
}

impl Core {
    pub(super) fn read(
        &mut self,
        step: &mut Step<'_>,
        id: RequestId,
        request: ReadRequest,
        deadline: Mono,
    ) -> Result<(), Fault> {
        let read = PendingRead {
            id,
            request,
            deadline,
            waiting_since: step.now.mono,
            asked: None,
            rounds: 0,
            responders: Vec::new(),
            bases: VersionVector::new(),
            cut: None,
            skips: 0,
            clock: VersionVector::new(),
            missing: Vec::new(),
            sought: Vec::new(),
            doubts: BTreeSet::new(),
            inquiry: Inquiry::default(),
            draft: None,
        };
        if let Err(error) = self.admit(step.now.mono, deadline, 1) {
            read.reply(step, Err(error));
            return Ok(());
        }
        let id = self.next_id();
        self.advance(step, id, read)
    }

    pub(super) fn resume_read(&mut self, step: &mut Step<'_>, id: u64) -> Result<(), Fault> {
        match self.reads.remove(&id) {
            Some(read) => self.advance(step, id, read),
            None => Ok(()),
        }
    }

    pub(super) fn tick_reads(&mut self, step: &mut Step<'_>) -> Result<(), Fault> {
        self.reads_after.clear();
        let reads = std::mem::take(&mut self.reads);
        reads.into_iter().try_for_each(|(id, read)| self.advance(step, id, read))
    }

    fn advance(&mut self, step: &mut Step<'_>, mut id: u64, mut read: PendingRead) -> Result<(), Fault> {
        let now = step.now.mono;
        match self.evaluate(step, &mut read)? {
            Next::Done(result) => {
                read.reply(step, result);
                return Ok(());
            }
            Next::Disk(write) => self.reads_after.push((write, id)),
            Next::Inquiry => {
                if read.inquiry.asked.is_none() {
                    (id, read.rounds) = (self.next_id(), read.rounds + 1);
                }
                self.inquire(step, id, &mut read.inquiry)?;
            }
            Next::Peers if read.asked.is_some_and(|at| now.since(at) < self.options.retry_after) => {}
            Next::Peers => {
                if read.asked.is_none() {
                    // Responses to an earlier round of a scan concern another range.
                    id = self.next_id();
                }
                if let Err(error) = self.ask_peers(step, id, &mut read)? {
                    read.reply(step, Err(error));
                    return Ok(());
                }
            }
        }
        self.reads.insert(id, read);
        Ok(())
    }

    fn evaluate(&mut self, step: &mut Step<'_>, read: &mut PendingRead) -> Result<Next, Fault> {
        let now = step.now.mono;
        if !self.state.ready {
            return Ok(Next::Done(Err(RequestError::NotReady)));
        }
        if now >= read.deadline {
            return Ok(Next::Done(Err(RequestError::DeadlineExceeded)));
        }
        loop {
            let required = match self.required(step.now, read) {
                Ok(Some(required)) => required,
                Ok(None) => return Ok(Next::Peers),
                Err(error) => return Ok(Next::Done(Err(error))),
            };
            let draft = match read.draft.take() {
                Some(draft) => draft,
                None => match self.draft(step, read)? {
                    Some(Ok(draft)) if read.lacks_sibling() => {
                        read.draft = Some(draft);
                        continue;
                    }
                    Some(Ok(draft)) => draft,
                    Some(Err(error)) => return Ok(Next::Done(Err(error))),
                    None => continue,
                },
            };
            if self.needs_inquiry(read, &draft) {
                read.draft = Some(draft);
                return Ok(Next::Inquiry);
            }
            if draft.after <= self.disk.persisted {
                return Ok(Next::Done(Ok(self.reply_to(now, read, draft, required))));
            }
            return Ok(Next::Disk(read.draft.insert(draft).after));
        }
    }

    /// Whether a peer that has answered may know that a version of the draft was replaced under another dot.
    fn needs_inquiry(&self, read: &mut PendingRead, draft: &Draft) -> bool {
        if draft.doubts.is_empty() || read.responders.is_empty() {
            return false;
        }
        if !draft.doubts.is_subset(&read.inquiry.marks) {
            read.inquiry = Inquiry::default();
            read.inquiry.marks.clone_from(&draft.doubts);
        }
        let answered = &read.inquiry.responders;
        let is_awaited = |node: &NodeId| !answered.contains(node) && self.is_reachable(*node);
        answered.len() < read.responders.len() || read.responders.iter().any(is_awaited)
    }

    /// Continues a read after a response to its inquiry.
    pub(super) fn resume_inquiring_read(
        &mut self,
        step: &mut Step<'_>,
        id: u64,
        responder: Option<NodeId>,
        has_marks: bool,
    ) -> Result<(), Fault> {
        let Some(mut read) = self.reads.remove(&id) else {
            return Ok(());
        };
        if has_marks {
            (read.draft, read.missing) = (None, Vec::new());
        }
        read.inquiry.count(responder);
        self.advance(step, id, read)
    }

    /// The number of replicas that the read's level requires, or `None` while it must wait for more of them.
    fn required(&mut self, time: Now, read: &mut PendingRead) -> Result<Option<usize>, RequestError> {
        let Now { mono: now, wall_ms } = time;
        // A removal can lower the quorum, so the response of a removed replica must no longer count.
        read.responders.retain(|node| self.is_in_sync(*node));
        let has_new_gap = read.missing.iter().any(|dot| !read.sought.contains(dot));
        if has_new_gap && !read.responders.is_empty() && self.is_complete(read) {
            // The peers may have answered before they had that sibling.
            (read.responders, read.asked) = (Vec::new(), None);
        }
        let (level, asked) = (read.request.level, (read.request.quorum as usize).max(1));
        let is_late = now.since(read.waiting_since) >= self.options.catch_up_within;
        let (required, is_proved) = match level {
            Level::Linearizable => {
                let mode = Mode::Leaderless;
                return Err(RequestError::IllegalLevel { level, mode });
            }
            Level::Eventual => (asked, !read.lacks_sibling() || self.is_complete(read)),
            Level::Session => {
                read.draft.take_if(|draft| !draft.covers_session);
                let is_covered = read.draft.is_some() || self.covers_session(read);
                (asked.max(self.read_quorum()), is_covered && (!read.lacks_sibling() || self.is_complete(read)))
            }
            Level::Bounded(bound) => {
                let is_fresh = |at: Option<Mono>| at.is_some_and(|at| self.staleness(now, at) <= bound);
                let is_complete = self.is_complete(read);
                read.draft.take_if(|draft| !is_complete && !is_fresh(draft.fresh_at));
                if is_complete || read.draft.is_some() || (!read.lacks_sibling() && is_fresh(self.fresh_at(now))) {
                    (asked, true)
                } else {
                    self.probe_all_soon(now);
                    let complete = self.complete_quorum().filter(|quorum| *quorum <= self.reachable());
                    (asked.max(complete.ok_or_else(|| self.cannot_serve(now, level))?), false)
                }
            }
        };
        if is_proved && read.responders.len() + 1 >= required {
            return Ok(Some(required));
        }
        if self.reachable() < required {
            self.probe_all_soon(now);
            return Err(self.no_quorum(required));
        }
        if !is_proved && (is_late || self.reachable() == 1) {
            // The session may depend on an actor that was lost with all its writes. Only a new era retires that actor.
            let seen = &read.request.seen_clock;
            for dot in seen.actors().chain([last_dot_below(seen.retired_below())]) {
                if level == Level::Session && !read.bases.covers(dot) {
                    self.await_retirement(dot.actor, wall_ms);
                }
            }
            return Err(self.cannot_serve(now, level));
        }
        Ok(None)
    }

    fn cannot_serve(&mut self, now: Mono, level: Level) -> RequestError {
        self.probe_all_soon(now);
        let bound = self.fresh_at(now).map(|at| self.staleness(now, at));
        let hint = None;
        RequestError::CannotServe { level, bound, hint }
    }

    /// Whether the replicas that have answered have every write that was acknowledged before the read began.
    fn is_complete(&self, read: &PendingRead) -> bool {
        self.complete_quorum().is_some_and(|quorum| read.responders.len() + 1 >= quorum)
    }

    fn covers_session(&self, read: &PendingRead) -> bool {
        let seen = &read.request.seen_clock;
        if seen.is_empty() || self.disk.base.covers_all(seen) {
            return true;
        }
        let base = self.state.clock.base();
        seen.iter().all(|dot| base.covers(dot) || read.bases.covers(dot))
    }

    fn reply_to(&self, now: Mono, read: &mut PendingRead, draft: Draft, required: usize) -> Reply {
        let (staleness, basis) = match draft.fresh_at {
            _ if self.is_complete(read) => (Some(Duration::ZERO), StalenessBasis::Quorum),
            Some(at) => (Some(self.staleness(now, at)), StalenessBasis::Repair),
            None => (None, StalenessBasis::None),
        };
        let mut replicas = std::mem::take(&mut read.responders);
        replicas.push(self.options.node);
        replicas.sort_unstable();
        Reply {
            answer: draft.answer,
            achieved: read.request.level,
            replicas,
            quorum: QuorumReceipt {
                required: required as u32,
                siblings: draft.siblings as u32,
                clock: std::mem::take(&mut read.clock),
            },
            staleness,
            basis,
            rounds: read.rounds,
        }
    }

    /// Reads the response from the local store. Returns `None` if a scan has found no row yet and continues.
    fn draft(&self, step: &mut Step<'_>, read: &mut PendingRead) -> Result<Option<Result<Draft, RequestError>>, Fault> {
        let answer = match &mut read.request.query {
            Query::Get { keys, coalesced } => match load_all(step, keys, *coalesced)? {
                Some(objects) => self.answer_get(step, read, &objects),
                None => return Ok(Some(Err(too_large()))),
            },
            Query::Scan(_) => match self.answer_scan(step, read)? {
                Some(answer) => answer,
                None => return Ok(None),
            },
            Query::Current(_) | Query::Changes(_) => return Ok(Some(Err(no_log()))),
        };
        Ok(Some(Ok(self.draft_of(step.now.mono, read, answer))))
    }

    fn draft_of(&self, now: Mono, read: &mut PendingRead, answer: Answer) -> Draft {
        let is_durable = self.disk.base.covers_all(&read.clock);
        read.clock.merge(&self.state.floor);
        let siblings = match &answer {
            Answer::Objects(objects) => objects.iter().map(|object| object.values.len()).max(),
            Answer::ObjectRows { rows, .. } => rows.iter().map(|(_, object)| object.values.len()).max(),
            _ => None,
        };
        Draft {
            answer,
            siblings: siblings.unwrap_or(0),
            after: if is_durable { WriteId::ZERO } else { self.disk.barrier() },
            fresh_at: self.fresh_at(now).filter(|_| !read.lacks_sibling()),
            covers_session: self.covers_session(read),
            doubts: std::mem::take(&mut read.doubts),
        }
    }

    fn answer_get(&self, step: &Step<'_>, read: &mut PendingRead, objects: &[(Bytes, Object)]) -> Answer {
        read.missing = objects.iter().flat_map(|(_, object)| object.unseen()).collect();
        let shown = |(key, object): &(Bytes, Object)| self.show(step, key, object, &mut read.clock, &mut read.doubts);
        Answer::Objects(objects.iter().map(shown).collect())
    }

    fn answer_scan(&self, step: &mut Step<'_>, read: &mut PendingRead) -> Result<Option<Answer>, Fault> {
        let Query::Scan(scan) = &mut read.request.query else {
            return Ok(None);
        };
        let (limit, max_bytes, direction) = ((scan.limit as usize).max(1), scan.max_bytes as usize, scan.direction);
        let KeyRange { start, end } = scan.range.covered(direction, read.cut.as_ref());
        let (records, next) = step.walk(Table::Objects, (&start, &end), direction, limit + read.skips, max_bytes)?;
        let (mut rows, next) = (Vec::new(), next.or_else(|| read.cut.clone()));
        for (key, record) in records {
            let slots = read.request.slots.as_deref();
            if step.store.is_reserved(&key) || slots.is_some_and(|slots| !slots.contains(step.store.slot_of(&key))) {
                continue;
            }
            // The router asks many groups at once. It gets a large row only by asking for it.
            let is_large = record.len() > max_bytes && !scan.keys_only;
            if rows.len() == limit || (is_large && !(read.skips == 0 && scan.begins_at(&key))) {
                return Ok(Some(Answer::ObjectRows { rows, next: Some(direction.before(&key)) }));
            }
            let object = decode_stored(&record)?;
            read.missing.extend(object.unseen());
            let mut siblings = self.show(step, &key, &object, &mut read.clock, &mut read.doubts);
            if scan.keys_only {
                siblings.values.iter_mut().for_each(|sibling| sibling.value = Bytes::new());
            }
            if !siblings.values.is_empty() {
                rows.push((key, siblings));
            }
        }
        let Some(next) = next.clone().filter(|_| rows.is_empty() && read.skips == 0) else {
            return Ok(Some(Answer::ObjectRows { rows, next }));
        };
        (scan.range, read.skips) = (scan.range.rest(direction, next), SKIPPED_IN_SECOND_ROUND);
        (read.asked, read.cut, read.bases) = (None, None, VersionVector::new());
        read.responders.clear();
        read.waiting_since = step.now.mono;
        Ok(None)
    }

    /// What a client sees of an object. Adds the dots of its versions to `clock`.
    fn show(
        &self,
        step: &Step<'_>,
        key: &Bytes,
        object: &Object,
        clock: &mut VersionVector,
        doubts: &mut BTreeSet<(Bytes, Mark)>,
    ) -> Siblings {
        if object.is_empty() {
            return Siblings::default();
        }
        let seen = object.versions.iter().filter(|version| version.is_seen());
        seen.for_each(|version| clock.observe(version.dot));
        doubts.extend(
            self.doubted(object)
                // A peer that has the replacing write has returned it. Without it, the peer's marks are also here.
                .filter(|_| object.versions.len() > 1)
                .map(|(_, request)| (key.clone(), Mark::replaced(request))),
        );
        // The context must not replace a sibling that only this replica's clock hides from the client.
        let (conflicts, wall_ms) = (self.options.conflicts, step.now.wall_ms);
        let is_hidden = |version: &Version| {
            let value = version.value().filter(|_| conflicts == Conflicts::Siblings);
            value.is_some_and(|value| value.is_expired(wall_ms) && !value.is_expired(step.passed_ms))
        };
        Siblings { values: object.values(conflicts, wall_ms), context: self.context_for(object, is_hidden).encode(key) }
    }

    fn ask_peers(
        &mut self,
        step: &mut Step<'_>,
        id: u64,
        read: &mut PendingRead,
    ) -> Result<Result<(), RequestError>, Fault> {
        let (now, wants_base) = (step.now.mono, !self.covers_session(read));
        let is_first_attempt = read.asked.replace(now).is_none();
        read.rounds += 1;
        let body = match &mut read.request.query {
            Query::Get { keys, coalesced } => {
                let Some(objects) = load_all(step, keys, *coalesced)? else {
                    return Ok(Err(too_large()));
                };
                let answer = self.answer_get(step, read, &objects);
                let is_small = answer.read_bytes() <= KEPT_DRAFT_BYTES;
                read.draft = Some(self.draft_of(now, read, answer)).filter(|_| is_small);
                let keys = objects.into_iter().map(|(key, object)| (key, object.digest())).collect();
                Body::Get { id, wants_base, keys }
            }
            Query::Scan(scan) => Body::Fetch(Fetch {
                id,
                start: scan.range.start.clone(),
                end: scan.range.end.clone(),
                direction: scan.direction,
                limit: scan.limit as usize + read.skips,
                max_bytes: scan.max_bytes as usize,
                checksum: None,
                digest: digest_of_page(step, scan, read.skips)?,
                is_repair: false,
                wants_marks: false,
            }),
            Query::Current(_) | Query::Changes(_) => return Ok(Err(no_log())),
        };
        if is_first_attempt {
            read.sought.extend(&read.missing);
        }
        self.ask_members(now, &body.encode());
        Ok(Ok(()))
    }

    pub(super) fn on_get(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        id: u64,
        wants_base: bool,
        keys: Vec<(Bytes, u64)>,
    ) -> Result<(), Fault> {
        let (mut entries, mut next, mut bytes) = (Vec::new(), None, 0);
        for (key, digest) in keys.into_iter().filter(|_| self.state.ready) {
            let object = step.record(&key)?;
            if decode_stored(&object)?.digest() == digest {
                continue;
            }
            bytes += object.len() + key.len();
            if bytes > GET_BYTES && !entries.is_empty() {
                next = Some(key);
                break;
            }
            entries.push(Entry::new(key, object));
        }
        let page = Page {
            id,
            responder: self.responder(),
            base: if wants_base || !entries.is_empty() { self.state.clock.base() } else { VersionVector::new() },
            objects: if entries.is_empty() { Objects::default() } else { self.objects(entries) },
            next,
            is_equal: false,
        };
        self.peer(from).post(Body::Got(page).encode());
        Ok(())
    }

    /// Merges a response to a get, also if the get is already answered.
    pub(super) fn on_got(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        header: &Header,
        page: &Page,
    ) -> Result<(), Fault> {
        self.peer(from).answered();
        let entries = &page.objects.entries;
        if !self.repair_by_read(step, from, header, page, entries)? {
            return Ok(());
        }
        let Some(mut read) = self.reads.remove(&page.id) else {
            return Ok(());
        };
        if !entries.is_empty() {
            (read.draft, read.missing) = (None, Vec::new());
        }
        if page.next.is_none() {
            self.count_response(from, page, &mut read);
        }
        self.advance(step, page.id, read)
    }

    /// Merges the page of a scan.
    pub(super) fn on_scanned(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        header: &Header,
        page: &Page,
    ) -> Result<(), Fault> {
        let read = self.reads.get(&page.id).filter(|read| read.asked.is_some());
        let Some(Query::Scan(scan)) = read.map(|read| &read.request.query) else {
            return Ok(());
        };
        let (direction, theirs) = (scan.direction, &page.objects.entries);
        let (mut entries, next) = Self::with_absent_keys(step, &scan.range, direction, page)?;
        if page.is_equal {
            // The empty objects of the page would count as deleted.
            entries.retain(|entry| theirs.binary_search_by(|equal| direction.compare(&equal.key, &entry.key)).is_err());
        }
        if !self.counts_for_reads(from, page.responder) || !self.repair_by_read(step, from, header, page, &entries)? {
            return Ok(());
        }
        let Some(mut read) = self.reads.remove(&page.id) else {
            return Ok(());
        };
        read.cut = read.cut.take().into_iter().chain(next).min_by(|left, right| direction.compare(left, right));
        (read.draft, read.missing) = (None, Vec::new());
        self.count_response(from, page, &mut read);
        self.advance(step, page.id, read)
    }

    fn count_response(&self, from: NodeId, page: &Page, read: &mut PendingRead) {
        if !self.counts_for_reads(from, page.responder) {
            return;
        }
        read.bases.merge(&page.base);
        if !read.responders.contains(&from) {
            read.responders.push(from);
        }
    }
}

/// The objects of a get. Removes the keys that do not fit into one response, so that no later round returns a key that
/// the peers have not compared. Returns `None` if that is necessary for a coalesced get.
fn load_all(
    step: &mut Step<'_>,
    keys: &mut Vec<Bytes>,
    coalesced: bool,
) -> Result<Option<Vec<(Bytes, Object)>>, Fault> {
    let (mut objects, mut bytes) = (Vec::with_capacity(keys.len()), 0);
    for key in &*keys {
        let object = decode_stored(&step.record(key)?)?;
        bytes += object.value_bytes();
        if bytes > GET_BYTES && !objects.is_empty() {
            break;
        }
        objects.push((key.clone(), object));
    }
    if coalesced && objects.len() < keys.len() {
        return Ok(None);
    }
    keys.truncate(objects.len());
    Ok(Some(objects))
}

/// The digest of the local page of a scan, if peers with the same page must not send its values.
///
/// That applies to a scan of keys, and to an object that fills a page alone. Peers would otherwise send all of that
/// object for each attempt of a scan, and delay their other responses until they count as silent.
fn digest_of_page(step: &mut Step<'_>, scan: &ScanQuery, skips: usize) -> Result<Option<u64>, Fault> {
    let (KeyRange { start, end }, max_bytes) = (&scan.range, scan.max_bytes as usize);
    let limit = if scan.keys_only { scan.limit as usize + skips } else { 1 };
    let (records, _) = step.walk(Table::Objects, (start, end), scan.direction, limit, max_bytes)?;
    let is_large = records.first().is_some_and(|(_, record)| record.len() > max_bytes.max(KEPT_DRAFT_BYTES));
    (scan.keys_only || is_large).then(|| digest(&records)).transpose()
}

fn too_large() -> RequestError {
    invalid(&format!("the values exceed the limit of {GET_BYTES} bytes; read fewer keys per request"))
}

fn no_log() -> RequestError {
    invalid("a leaderless group has no log to follow")
}
