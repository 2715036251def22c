//! Full copies, for a replica that lacks writes below the floor of a peer. The dot index no longer has those writes.
//!
//! The replica copies the marks of one peer and then merges all its objects, page by page. A key that a page lacks
//! counts as an empty object under the peer's floor, so the copy also removes values that were deleted meanwhile. At
//! the end, the replica takes over the floor of the first page, and repairs the rest through the dot index.
//!
//! Any peer with that floor has all writes below it. If the source falls silent, such a peer supplies the other objects.

use super::codec::{mix, mix_bytes};
use super::contract::{Fault, Table};
use super::core::{Core, Step};
use super::message::{Body, Entry, Fetch, Header, Page};
use super::records::{Records, decode_stored};
use bytes::Bytes;
use fulcrum_types::{Direction, KeyRange, Mono, NodeId, VersionVector};

/// Maximum number of objects in a page that the replica asks for itself.
pub(super) const PAGE_OBJECTS: usize = 4096;
/// Maximum size of a page that a peer asks for.
pub(super) const MAX_PAGE_BYTES: usize = 8 * 1024 * 1024;
/// A copy ends if its source leaves a page unanswered so many times.
const ATTEMPTS: u32 = 10;
/// A copy looks for another source after so many attempts.
const ATTEMPTS_PER_SOURCE: u32 = 4;

/// A request for the next page of a repair or of a full copy.
#[derive(Debug)]
pub(super) struct Transfer {
    from: NodeId,
    id: u64,
    /// `None` while the request waits for the end of a pause.
    sent: Option<Mono>,
    copy: Option<FullCopy>,
}

#[derive(Debug, Default)]
struct FullCopy {
    /// The marks are copied, and `next` is the key of an object.
    has_marks: bool,
    /// The first key that is not copied yet.
    next: Bytes,
    /// The floor of the first page.
    floor: Option<VersionVector>,
    attempts: u32,
}

impl Transfer {
    pub(super) fn new(from: NodeId, id: u64, sent: Option<Mono>) -> Self {
        let copy = None;
        Self { from, id, sent, copy }
    }

    pub(super) fn is_answered_by(&self, from: NodeId, id: u64) -> bool {
        (self.from, self.id) == (from, id)
    }
}

impl Step<'_> {
    /// Reads the page that a peer has asked for.
    pub(super) fn fetched_records(&mut self, fetch: &Fetch) -> Result<Records, Fault> {
        let (range, max_bytes) = ((&fetch.start[..], &fetch.end[..]), fetch.max_bytes.min(MAX_PAGE_BYTES));
        let table = if fetch.wants_marks { Table::Marks } else { Table::Objects };
        self.walk(table, range, fetch.direction, fetch.limit, max_bytes)
    }
}

impl Core {
    /// Begins or ends a pause, in which a replica that takes over its data asks for no further page. The replica ignores
    /// the pause if the other members cannot form the quorums. A tick continues after the pause.
    ///
    /// With a full disk, no replica asks for a page.
    pub fn pause_transfers(&mut self, is_paused: bool, is_disk_full: bool) {
        (self.is_paused, self.is_disk_full) = (is_paused, is_disk_full);
    }

    pub(super) fn must_pause(&self) -> bool {
        let members = self.state.membership.in_sync.iter();
        let others = members.filter(|member| member.node != self.options.node && self.is_reachable(member.node));
        let is_spare = !self.state.ready && others.count() >= self.write_quorum().max(self.read_quorum());
        self.is_disk_full || (self.is_paused && is_spare)
    }

    /// The floor that the running copy will take over.
    pub(super) fn copy_floor(&self) -> Option<&VersionVector> {
        self.transfer.as_ref()?.copy.as_ref()?.floor.as_ref()
    }

    /// That floor, if the copy has passed `key`. It keeps a late message from adding a value that was deleted.
    pub(super) fn copied_floor(&self, key: &[u8]) -> Option<&VersionVector> {
        let copy = self.transfer.as_ref()?.copy.as_ref()?;
        copy.floor.as_ref().filter(|_| copy.has_marks && key < &copy.next[..])
    }

    /// Whether the store can hold a part of a full copy. The clock does not list those writes.
    pub(super) fn has_partial_copy(&self) -> bool {
        !self.state.copying.is_empty() && !self.state.clock.base().covers_all(&self.state.copying)
    }

    /// Returns whether the replica has no partial copy. Call it once the replica has the writes of the members.
    ///
    /// If even the members lack the rest of a copy, its source has lost its data. Repair cannot spread the copied part,
    /// because no clock lists it. The replica therefore adds an unused dot to its floor, so that its peers copy all its
    /// objects.
    pub(super) fn settle_copies(&mut self, now: Mono) -> bool {
        // The copy may lack only a retirement that the replica has postponed.
        self.follow_retirement();
        if self.has_partial_copy() {
            if self.copy_floor().is_some() || self.state.has_unlisted {
                return false;
            }
            self.begin_era(0);
            let unused = self.next_dot();
            self.take_floor(now, &VersionVector::from_iter([unused]));
        }
        self.state.copying = VersionVector::new();
        true
    }

    pub(super) fn start_copy(&mut self, now: Mono, from: NodeId) {
        // The peer's floor proves that this replica has lost writes, or that the group has continued without it.
        self.start_joining(now);
        let id = self.next_id();
        self.fetch_page(now, from, id, FullCopy::default());
    }

    fn fetch_page(&mut self, now: Mono, from: NodeId, id: u64, copy: FullCopy) {
        if self.must_pause() {
            self.transfer = Some(Transfer { from, id, sent: None, copy: Some(copy) });
            return;
        }
        let fetch = Fetch {
            id,
            start: copy.next.clone(),
            end: Bytes::new(),
            direction: Direction::Forward,
            limit: PAGE_OBJECTS,
            max_bytes: self.options.page_bytes,
            checksum: None,
            digest: None,
            is_repair: true,
            wants_marks: !copy.has_marks,
        };
        self.counts.repair_bytes += self.post_when_durable(from, &Body::Fetch(fetch));
        let (sent, copy) = (Some(now), Some(copy));
        self.transfer = Some(Transfer { from, id, sent, copy });
    }

    pub(super) fn retry_transfer(&mut self, now: Mono) {
        let page_timeout = self.options.silent_after;
        let is_due = |transfer: &mut Transfer| transfer.sent.is_none_or(|sent| now.since(sent) >= page_timeout);
        let Some(transfer) = self.transfer.take_if(is_due) else {
            return;
        };
        if transfer.sent.is_none() {
            return match transfer.copy {
                Some(copy) => self.fetch_page(now, transfer.from, transfer.id, copy),
                None => self.pull(now, transfer.from),
            };
        }
        match transfer.copy.filter(|copy| copy.floor.is_some() && copy.attempts < ATTEMPTS) {
            Some(mut copy) => {
                // A replica that reaches no peer gains nothing by starting over.
                let partners = self.partners();
                let is_isolated =
                    partners.contains(&transfer.from) && !partners.iter().any(|node| self.is_reachable(*node));
                copy.attempts += u32::from(!is_isolated);
                let from = self.other_source(transfer.from, &copy).unwrap_or(transfer.from);
                self.fetch_page(now, from, transfer.id, copy);
            }
            None => self.peer(transfer.from).ahead.clear(),
        }
    }

    /// A peer that can continue a copy whose source is silent. All marks must come from one source.
    fn other_source(&self, source: NodeId, copy: &FullCopy) -> Option<NodeId> {
        let is_silent = self.peers.get(&source).is_none_or(|peer| peer.is_silent);
        if !is_silent || !copy.has_marks || copy.attempts < ATTEMPTS_PER_SOURCE {
            return None;
        }
        let floor = copy.floor.as_ref()?;
        let mut reachable = self.peers.iter().filter(|(_, peer)| !peer.is_silent);
        let (node, _) =
            reachable.find(|(_, peer)| peer.latest().is_some_and(|report| report.floor.covers_all(floor)))?;
        Some(*node)
    }

    pub(super) fn on_fetch(&mut self, step: &mut Step<'_>, from: NodeId, fetch: &Fetch) -> Result<(), Fault> {
        let (mut records, next) = step.fetched_records(fetch)?;
        let compares = fetch.checksum.is_some() && !fetch.wants_marks && next.is_none();
        let mut is_equal = compares && fetch.checksum == Some(checksum(&records)?);
        records.retain(|_| !is_equal);
        if fetch.digest.is_some() && !fetch.wants_marks && fetch.digest == Some(digest(&records)?) {
            records.iter_mut().for_each(|(_, record)| record.clear());
            is_equal = true;
        }
        let entry = |(key, object)| Entry::new(key, object);
        let page = Page {
            id: fetch.id,
            responder: self.responder(),
            base: self.state.clock.base(),
            objects: self.objects(records.into_iter().map(entry).collect()),
            next,
            is_equal,
        };
        let body = Body::Fetched(page).encode();
        if fetch.is_repair {
            self.counts.repair_bytes += body.len() as u64;
        }
        self.peer(from).post(body);
        Ok(())
    }

    pub(super) fn on_fetched(
        &mut self,
        step: &mut Step<'_>,
        from: NodeId,
        header: &Header,
        page: &Page,
    ) -> Result<(), Fault> {
        self.peer(from).answered();
        if self.transfer.as_ref().is_some_and(|transfer| transfer.is_answered_by(from, page.id)) {
            return self.on_copied(step, from, header, page);
        }
        self.on_scrubbed(step, from, header, page)?;
        self.on_scanned(step, from, header, page)
    }

    fn on_copied(&mut self, step: &mut Step<'_>, from: NodeId, header: &Header, page: &Page) -> Result<(), Fault> {
        let (now, sender) = (step.now.mono, self.sender(header, &page.objects));
        let Some(copy) = self.transfer.as_mut().and_then(|transfer| transfer.copy.as_mut()) else {
            return Ok(());
        };
        let floor = copy.floor.get_or_insert_with(|| page.objects.floor.clone()).clone();
        // A source whose floor has fallen has lost data.
        let Some(sender) = sender.filter(|sender| sender.floor.covers_all(&floor)) else {
            self.transfer = None;
            self.peer(from).ahead.clear();
            return Ok(());
        };
        if !copy.has_marks {
            self.copy_marks(step, &page.objects.entries, &floor)?;
            self.continue_copy(now, from, floor, page.next.is_none(), page.next.clone().unwrap_or_default());
            return Ok(());
        }
        let (entries, next) =
            Self::with_absent_keys(step, &KeyRange::new(copy.next.clone(), ""), Direction::Forward, page)?;
        self.state.copying.merge(&floor);
        for entry in &entries {
            if self.merge_entry(step, &sender, entry)?.is_none() {
                return Ok(());
            }
        }
        let Some(next) = next else {
            self.transfer = None;
            self.counts.full_copies += 1;
            self.take_floor(now, &floor);
            self.cover_reports(step);
            self.tick_transfer(now);
            return Ok(());
        };
        self.continue_copy(now, from, floor, true, next);
        Ok(())
    }

    fn continue_copy(&mut self, now: Mono, from: NodeId, floor: VersionVector, has_marks: bool, next: Bytes) {
        let (id, floor, attempts) = (self.next_id(), Some(floor), 0);
        self.fetch_page(now, from, id, FullCopy { has_marks, next, floor, attempts });
    }

    /// The entries of a page of `range`, and an empty entry for each local key that the page lacks. Also returns the
    /// boundary after the part of the range that the entries describe.
    pub(super) fn with_absent_keys(
        step: &mut Step<'_>,
        range: &KeyRange,
        direction: Direction,
        page: &Page,
    ) -> Result<(Vec<Entry>, Option<Bytes>), Fault> {
        let (theirs, KeyRange { start, end }) = (&page.objects.entries, range.covered(direction, page.next.as_ref()));
        let limit = theirs.len() + PAGE_OBJECTS;
        let (records, next) = step.walk(Table::Objects, (&start, &end), direction, limit, 2 * MAX_PAGE_BYTES)?;
        let is_absent = |key: &Bytes| theirs.binary_search_by(|entry| direction.compare(&entry.key, key)).is_err();
        let absent =
            records.into_iter().filter(|(key, _)| is_absent(key)).map(|(key, _)| Entry::new(key, Bytes::new()));
        let present =
            theirs.iter().filter(|entry| next.as_ref().is_none_or(|next| direction.has_covered(next, &entry.key)));
        let entries = present.cloned().chain(absent).collect();
        Ok((entries, next.or_else(|| page.next.clone())))
    }
}

/// The checksum of the values in some records.
pub(super) fn checksum(records: &[(Bytes, Bytes)]) -> Result<u64, Fault> {
    let mut records = records.iter();
    records.try_fold(0, |hash, (key, record)| Ok(decode_stored(record)?.checksum(hash, key)))
}

/// The digest of the keys and versions in some records.
pub(super) fn digest(records: &[(Bytes, Bytes)]) -> Result<u64, Fault> {
    let mut records = records.iter();
    records.try_fold(0, |hash, (key, record)| Ok(mix_bytes(mix(hash, decode_stored(record)?.digest()), key)))
}
