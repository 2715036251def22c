//! Builds the response to a get or a scan from the local store. It is a *draft* until the read has proved its level.
//!
//! While it reads the objects, the builder notes what the read must still wait for:
//!
//! - The writes in the response, which must be durable here.
//! - *Missing siblings*: concurrent writes that an object names, but that have not arrived. The peers must be asked.
//! - Versions that may stem from a late retry of a replaced request. A peer would have a *mark* that says so.
//!
//! A scan whose first page has no visible row gets a second *round*, with the next part of its range.

use super::{GET_BYTES, ReadError};
use crate::leaderless::attempts::invalid;
use crate::leaderless::contract::{Fault, Table};
use crate::leaderless::inquiry::MarkSet;
use crate::leaderless::marks;
use crate::leaderless::message::Fetch;
use crate::leaderless::object::Object;
use crate::leaderless::pages::digest;
use crate::leaderless::records::decode_stored;
use crate::leaderless::replica::Replica;
use crate::leaderless::request::Mark;
use crate::leaderless::step::Step;
use bytes::Bytes;
use fulcrum_types::{
    Answer, Conflicts, Direction, Dot, KeyRange, Mono, ScanQuery, Siblings, SlotSet, VersionVector, WriteId,
};

/// A read that waits for peers keeps a draft up to this size. Thousands can wait, so larger ones are read again.
pub(super) const KEPT_DRAFT_BYTES: usize = 16 * 1024;
/// If the first round of a scan finds no row, a second one examines this many records more than it may return. There is
/// no third round. The first round examines no extra records, because peers would send them again for the next page.
const SKIPPED_IN_SECOND_ROUND: usize = 512;

/// The response to a read as the local store gave it at one moment.
#[derive(Debug)]
pub(super) struct Draft {
    pub answer: Answer,
    /// The write after which the response is durable.
    pub durable_after: WriteId,
    /// The store had every write that was acknowledged before this time.
    pub fresh_at: Option<Mono>,
    /// The store covered the session's clock.
    pub covers_session: bool,
    /// The marks that would show a version of the response to be a copy of a replaced request.
    pub marks_to_check: MarkSet,
}

impl Draft {
    /// The highest number of values of one key.
    pub fn siblings(&self) -> usize {
        let most = match &self.answer {
            Answer::Objects(objects) => objects.iter().map(|object| object.values.len()).max(),
            Answer::ObjectRows { rows, .. } => rows.iter().map(|(_, object)| object.values.len()).max(),
            _ => None,
        };
        most.unwrap_or(0)
    }
}

/// The result of one round of a scan.
pub(super) enum ScanStep {
    Page(Answer),
    /// The round has found no row. The second round covers this rest of the range.
    SecondRound(KeyRange),
}

/// The progress of a scan through its one or two rounds.
#[derive(Debug, Default)]
struct ScanRound {
    /// The round ends at this boundary, because the page of a responder ended there.
    end: Option<Bytes>,
    is_second: bool,
}

impl ScanRound {
    /// How many records the round examines beyond the scan's limit.
    fn extra_records(&self) -> usize {
        if self.is_second { SKIPPED_IN_SECOND_ROUND } else { 0 }
    }
}

/// Builds the drafts of one read, and collects the writes on which they depend.
///
/// A draft takes two calls: [`Self::answer_get`] or [`Self::answer_scan`], and then [`Self::finish`].
#[derive(Debug, Default)]
pub(super) struct DraftBuilder {
    /// The writes that the response depends on. It grows with each draft, until the read ends.
    clock: VersionVector,
    /// The siblings that the last draft names in its contexts, but lacks. They may have replaced a write which the read
    /// must not miss, so such a draft needs the responses of a complete quorum.
    ///
    /// A get replaces them with each draft. A scan adds to them in each round, until the read discards its draft.
    missing_siblings: Vec<Dot>,
    /// Collects [`Draft::marks_to_check`] for the next draft.
    marks_to_check: MarkSet,
    round: ScanRound,
}

impl DraftBuilder {
    pub fn missing_siblings(&self) -> &[Dot] {
        &self.missing_siblings
    }

    pub fn lacks_sibling(&self) -> bool {
        !self.missing_siblings.is_empty()
    }

    pub fn forget_missing_siblings(&mut self) {
        self.missing_siblings.clear();
    }

    /// Takes the clock for the session token.
    pub fn take_clock(&mut self) -> VersionVector {
        std::mem::take(&mut self.clock)
    }

    /// Ends a scan at `boundary`, unless it ends earlier already.
    pub fn end_scan_at(&mut self, boundary: Bytes, direction: Direction) {
        if self.round.end.as_ref().is_none_or(|end| direction.compare(&boundary, end).is_lt()) {
            self.round.end = Some(boundary);
        }
    }

    pub fn answer_get(&mut self, replica: &Replica, step: &Step<'_>, objects: &[(Bytes, Object)]) -> Answer {
        self.missing_siblings.clear();
        let mut results = Vec::with_capacity(objects.len());
        for (key, object) in objects {
            results.push(self.add_object(replica, step, key, object));
        }
        Answer::Objects(results)
    }

    /// Reads one page of a scan.
    pub fn answer_scan(
        &mut self,
        replica: &Replica,
        step: &mut Step<'_>,
        scan: &ScanQuery,
        slots: Option<&SlotSet>,
    ) -> Result<ScanStep, Fault> {
        // Read the records up to the boundary that all responders have covered.
        let limit = (scan.limit as usize).max(1);
        let max_bytes = scan.max_bytes as usize;
        let direction = scan.direction;
        let KeyRange { start, end } = scan.range.covered(direction, self.round.end.as_ref());
        let page =
            step.read_page(Table::Objects, (&start, &end), direction, limit + self.round.extra_records(), max_bytes)?;

        // Turn the records into rows. Internal keys, other slots and objects without a visible value yield none.
        let mut rows = Vec::new();
        for (key, record) in page.records {
            let is_wanted = |slots: &SlotSet| slots.contains(step.store.slot_of(&key));
            if step.store.is_reserved(&key) || !slots.is_none_or(is_wanted) {
                continue;
            }

            // An oversized row ends the page, unless the scan allows that row. The router scans many groups at once,
            // and must not get such a row from each.
            let is_large = record.len() > max_bytes && !scan.keys_only;
            let is_withheld = is_large && (self.round.is_second || !scan.allows_oversized(&key));
            if rows.len() == limit || is_withheld {
                return Ok(ScanStep::Page(Answer::ObjectRows { rows, next: Some(direction.before(&key)) }));
            }

            let mut siblings = self.add_object(replica, step, &key, &decode_stored(&record)?);
            if scan.keys_only {
                for sibling in &mut siblings.values {
                    sibling.value = Bytes::new();
                }
            }
            if !siblings.values.is_empty() {
                rows.push((key, siblings));
            }
        }

        // If the range continues and the page is empty, a second round spares the client an empty response.
        match page.next.or_else(|| self.round.end.clone()) {
            Some(next) if rows.is_empty() && !self.round.is_second => {
                self.round = ScanRound { end: None, is_second: true };
                Ok(ScanStep::SecondRound(scan.range.rest(direction, next)))
            }
            next => Ok(ScanStep::Page(Answer::ObjectRows { rows, next })),
        }
    }

    /// Adds to an answer what the replica can prove about it now.
    pub fn finish(&mut self, replica: &Replica, now: Mono, answer: Answer, covers_session: bool) -> Draft {
        // Only the writes of the response must be durable. The floor joins the clock afterwards, for the session token.
        let is_durable = replica.state.durable_base().covers_all(&self.clock);
        self.clock.merge(&replica.state.floor);
        Draft {
            answer,
            durable_after: if is_durable { WriteId::ZERO } else { replica.state.barrier() },
            fresh_at: if self.lacks_sibling() { None } else { replica.quorums().fresh_at(now) },
            covers_session,
            marks_to_check: std::mem::take(&mut self.marks_to_check),
        }
    }

    /// The request for the peers' pages in the current round of a scan.
    pub fn fetch_for(&self, step: &mut Step<'_>, id: u64, scan: &ScanQuery) -> Result<Fetch, Fault> {
        let limit = scan.limit as usize + self.round.extra_records();
        Ok(Fetch {
            id,
            start: scan.range.start.clone(),
            end: scan.range.end.clone(),
            direction: scan.direction,
            limit,
            max_bytes: scan.max_bytes as usize,
            checksum: None,
            digest: Some(digest_of_page(step, scan, limit)?),
            is_repair: false,
            wants_marks: false,
        })
    }

    /// Makes the response depend on an object. Returns what the client sees of it.
    fn add_object(&mut self, replica: &Replica, step: &Step<'_>, key: &Bytes, object: &Object) -> Siblings {
        if object.is_empty() {
            return Siblings::default();
        }
        self.missing_siblings.extend(object.unseen());
        for version in object.seen_versions() {
            self.clock.observe(version.dot);
        }

        // A single version needs no check: a peer that had the replacing write would have returned it.
        if object.versions.len() > 1 {
            for (_, request) in marks::possible_copies(object, &replica.state.floor) {
                self.marks_to_check.insert((key.clone(), Mark::replaced(request)));
            }
        }

        // The context must not replace a sibling that only this replica's clock hides from the client.
        let conflicts = replica.options.conflicts;
        let wall_ms = step.now.wall_ms;
        let context = replica.context_for(object, |version| {
            conflicts == Conflicts::Siblings && version.is_expired(wall_ms) && !version.is_expired(step.passed_ms)
        });
        Siblings { values: object.values(conflicts, wall_ms), context: context.encode(key) }
    }
}

/// The objects of a get. Removes the keys that do not fit into one response, so that no later round returns a key that
/// the peers have not compared. A coalesced get fails instead.
pub(super) fn load_objects(
    step: &mut Step<'_>,
    keys: &mut Vec<Bytes>,
    is_coalesced: bool,
) -> Result<Vec<(Bytes, Object)>, ReadError> {
    let mut objects = Vec::with_capacity(keys.len());
    let mut bytes = 0;
    for key in &*keys {
        let object = decode_stored(&step.object_record(key)?)?;
        bytes += object.value_bytes();
        if bytes > GET_BYTES && !objects.is_empty() {
            break;
        }
        objects.push((key.clone(), object));
    }

    if is_coalesced && objects.len() < keys.len() {
        let reason = format!("the values exceed the limit of {GET_BYTES} bytes; read fewer keys per request");
        return Err(invalid(&reason).into());
    }
    keys.truncate(objects.len());
    Ok(objects)
}

/// The digest of the local page of a scan. Peers with the same page then send only its keys.
fn digest_of_page(step: &mut Step<'_>, scan: &ScanQuery, limit: usize) -> Result<u64, Fault> {
    let KeyRange { start, end } = &scan.range;
    digest(&step.read_page(Table::Objects, (start, end), scan.direction, limit, scan.max_bytes as usize)?.records)
}
