//! Scans a range of keys in either direction, page by page.
//!
//! Keys are distributed over the groups by hash, so a scan reads all groups side by side. A range within one partition
//! key needs only the owner of its slot. [`merge`] plans the reads and buffers their rows. [`requests`] combines the
//! reads of the groups on each node. The resume token is a key, so any router can continue the scan.
//! [`call`] adds the moment of a whole scan to it.
//!
//! A count begins as a scan of keys. If its range is long, [`count`] lets the groups count the rest.
//!
//! Each read names the slots that its group owns in one version of the cluster map. If the group has split, the read
//! fails, and the scan continues with the new map. The scan of a snapshot always reads the groups of its cut.
//!
//! A *boundary* separates the keys that the scan has covered from the rest of its range.

mod call;
mod count;
mod merge;
mod one_part;
mod requests;
pub mod resume_token;

pub(crate) use call::ScanCall;

use crate::calls::{GROUP_BYTES, charge_call};
use crate::cuts::{owner_at, owners_at, snapshot_of};
use crate::dispatch::{Dispatch, validate_bound};
use crate::replies::unexpected_answer;
use crate::usage::{Round, Sample, access_of};
use bytes::Bytes;
use fulcrum_advice::Request;
use fulcrum_api::wire::v1;
use fulcrum_cluster::Keyspace;
use fulcrum_keys::validate_bounds;
use fulcrum_routing::{FailedAttempt, ReadConsistency, RoutingView, ends_scan, other_history};
use fulcrum_types::{
    Answer, Answered, Direction, GroupId, KeyRange, KeyspaceId, Level, MapVersion, NodeId, Receipt, RequestError,
    Siblings, Slot, SlotSet, SnapshotToken, StalenessBasis, TraceContext, VersionedValue, WholeRead,
};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use merge::{Merge, Page, Read, Row, RowValues, rank};
use one_part::Attempt;
use requests::ScanRequest;
use std::collections::BTreeMap;
use std::iter::once;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// After this many rounds of reads, the scan sends a short or empty page. Its token saves the progress over deleted
/// keys. A whole scan then continues in a pin, which learns no gaps for later scans, so the limit is high.
const ROUNDS_PER_PAGE: usize = 512;
/// After this many rounds of a scan, a page also ends once half of its time has passed. A short scan keeps all its time.
const ROUNDS_UNHURRIED: u64 = 4;

/// Only this many rounds at the start of a scan are traced. A complete trace of a large scan would be unreadable.
const ROUNDS_TRACED: u64 = 8;

/// Small responses bypass the memory budget, so a scan charges this many rows of each group at its start.
const UNRESERVED_ROWS: u64 = 24;
/// Estimated memory of one such row.
const DECODED_ROW_BYTES: usize = 256;

/// What the client wants to know about the rows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PageContent {
    KeysAndValues,
    Keys,
    Count,
}

impl PageContent {
    fn of(request: &v1::ScanRequest) -> Self {
        if request.count_only {
            Self::Count
        } else if request.keys_only {
            Self::Keys
        } else {
            Self::KeysAndValues
        }
    }
}

/// A scan in progress.
pub(crate) struct Scan {
    dispatch: Arc<Dispatch>,
    keyspace: Arc<Keyspace>,
    consistency: ReadConsistency,
    snapshot: Option<SnapshotToken>,
    range: KeyRange,
    direction: Direction,
    /// The slot of all keys of the range, if they share one partition key.
    slot: Option<Slot>,
    content: PageContent,
    /// Maximum number of rows in a page.
    page_rows: usize,
    /// Maximum number of rows in all pages.
    limit: u64,
    merge: Merge,
    /// Collects the receipts of a scan that must be whole without a snapshot.
    proof: Option<WholeRead>,
    attempt: Option<Attempt>,
    /// The map version by which the slots in `merge` are assigned.
    assigned_map: Option<MapVersion>,
    /// The receipt of each group's latest read.
    receipts: BTreeMap<GroupId, Box<Receipt>>,
    /// Number of rounds of reads so far.
    rounds: u64,
    /// The calls of each round of the current page, if the advice needs them.
    sampled: Vec<Round>,
}

/// What all reads of one round share, whether they return rows or counts. They use one cluster map, so exactly one
/// group reads each slot.
struct ScanRound {
    view: Arc<RoutingView>,
    keyspace: Arc<Keyspace>,
    until: Instant,
    trace: Option<TraceContext>,
}

impl Scan {
    /// Checks the request, and charges the memory of the scan to the current call. Reads nothing yet.
    pub(crate) fn new(dispatch: Arc<Dispatch>, mut request: v1::ScanRequest) -> Result<Self, RequestError> {
        let content = PageContent::of(&request);
        let keyspace = dispatch.keyspace(&request.keyspace)?;
        let snapshot = snapshot_of(&mut request.options)?;
        let consistency = ReadConsistency::decode(&keyspace, request.options)?;
        validate_bounds(&request.prefix, &request.start, &request.end)?;

        // Narrow the range to the keys that earlier calls have not returned.
        let direction = Direction::reverse_if(request.reverse);
        let range = KeyRange::prefix(&request.prefix).intersect(KeyRange::new(request.start, request.end));
        let slot = keyspace.slot_of_range(&range);
        let range = range.rest(direction, resume_at(&request.resume_token, keyspace.id, direction)?);

        // An oversized range can fill the pool by itself. The charge below would then report a retryable error.
        validate_bound(&range.start)?;
        validate_bound(&range.end)?;

        // The limit 0 means none.
        let limit = if request.limit == 0 { u64::MAX } else { request.limit };
        let groups = if slot.is_some() { 1 } else { keyspace.slots.sets().len() };
        let rows = limit.min(groups as u64 * UNRESERVED_ROWS) as usize;
        charge_call(groups * GROUP_BYTES + rows * DECODED_ROW_BYTES)?;

        Ok(Self {
            dispatch,
            keyspace,
            consistency,
            snapshot,
            merge: Merge::new(&range, direction, limit),
            limit,
            proof: None,
            attempt: None,
            range,
            direction,
            slot,
            content,
            page_rows: usize::MAX,
            assigned_map: None,
            receipts: BTreeMap::new(),
            rounds: 0,
            sampled: Vec::new(),
        })
    }

    /// Limits the number of rows in a page.
    pub(crate) fn with_page_rows(self, page_rows: usize) -> Self {
        Self { page_rows, ..self }
    }

    /// Drops all progress, so that the scan reads its first page again.
    pub(crate) fn restart(&mut self, snapshot: Option<SnapshotToken>) {
        self.merge = Merge::new(&self.range, self.direction, self.limit);
        self.assigned_map = None;
        self.receipts.clear();
        self.snapshot = snapshot;
    }

    /// The slots that can have rows of the range.
    fn slots(&self) -> SlotSet {
        self.slot.map_or(SlotSet::ALL, |slot| once(slot).collect())
    }

    /// The groups that own these slots now.
    pub(crate) fn groups(&self) -> Vec<GroupId> {
        let view = self.dispatch.table.view();
        let slots = &view.map.keyspace(self.keyspace.id).unwrap_or(&self.keyspace).slots;
        self.slot.map_or_else(|| slots.sets().keys().copied().collect(), |slot| vec![slots.group_of(slot)])
    }

    /// Returns the next page. Its resume token is empty at the end of the range.
    pub(crate) async fn next_page(
        &mut self,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> Result<v1::ScanPage, RequestError> {
        let began = Instant::now();
        self.sampled.clear();
        let mut page = Page::new(self.page_rows);
        let mut counted = 0;
        self.merge.fill(&mut page);
        let half_time = began + until.saturating_duration_since(began) / 2;
        for earlier_rounds in 0..ROUNDS_PER_PAGE {
            // A merge without groups would look finished.
            let is_finished = self.assigned_map.is_some() && self.merge.is_finished();
            if !is_finished && self.lets_groups_count() {
                counted = std::mem::take(&mut page.rows).len() as u64;
                counted += Box::pin(self.count(until, trace)).await?;
                break;
            }
            let is_late = earlier_rounds > 0 && self.rounds >= ROUNDS_UNHURRIED && Instant::now() >= half_time;
            if is_finished || self.ends_page(&page) || is_late {
                break;
            }
            let round = self.begin_round(until, trace).await?;
            self.read_rows(&round).await?;
            self.merge.fill(&mut page);
        }

        if self.dispatch.is_counted {
            self.record_usage(began.elapsed());
        }
        let mut page = self.page_to_wire(page);
        page.count += counted;
        Ok(page)
    }

    fn record_usage(&mut self, took: Duration) {
        let kind = if self.slot.is_some() { Request::PartitionScan } else { Request::Scan };
        let is_lowered = self.receipts.values().any(|receipt| receipt.lowered.is_some());
        let sample = Sample { rounds: std::mem::take(&mut self.sampled), keys: 0, took: (!is_lowered).then_some(took) };
        self.dispatch.metrics.usage().sample(&self.keyspace, kind, sample);
    }

    /// Adds the resume token and the receipts to the page that was filled last.
    fn page_to_wire(&mut self, mut page: Page) -> v1::ScanPage {
        let resume_token = match page.rows.last() {
            _ if self.merge.is_exhausted() => Bytes::new(),
            Some(row) => resume_token::after(self.keyspace.id, &row.key),
            None => self.resume_token(),
        };
        let count = page.rows.len() as u64;
        if self.content == PageContent::Count {
            page.rows.clear();
        }

        let receipts =
            if self.merge.is_finished() { std::mem::take(&mut self.receipts) } else { self.receipts.clone() };
        v1::ScanPage {
            rows: page.rows,
            resume_token,
            receipts: receipts.into_values().map(|receipt| (*receipt).into()).collect(),
            count,
            snapshot: Bytes::new(),
        }
    }

    /// Returns a token for the rows that no page has contained yet. It is never empty.
    pub(crate) fn resume_token(&self) -> Bytes {
        resume_token::at(self.keyspace.id, self.merge.position())
    }

    /// Assigns the slots by the newest map.
    async fn begin_round(&mut self, until: Instant, trace: Option<TraceContext>) -> Result<ScanRound, RequestError> {
        if let Some(snapshot) = &self.snapshot {
            self.dispatch.catch_up(snapshot.map_version, until).await?;
        }
        self.rounds += 1;
        let view = self.dispatch.table.view();
        let keyspace = view.map.keyspace(self.keyspace.id).cloned();
        let keyspace = keyspace.ok_or_else(|| view.map.missing_keyspace(&self.keyspace.name))?;
        if self.assigned_map != Some(view.map.version()) {
            self.assign_slots(&keyspace)?;
            self.assigned_map = Some(view.map.version());
        }
        let trace = if self.rounds <= ROUNDS_TRACED { trace } else { None };
        Ok(ScanRound { view, keyspace, until, trace })
    }

    /// Notes the groups that a round reads, if the advice needs them.
    fn sample(&mut self, ScanRound { keyspace, .. }: &ScanRound, groups: impl ExactSizeIterator<Item = GroupId>) {
        if self.dispatch.metrics.usage().is_on() && self.snapshot.is_none() && groups.len() > 0 {
            let calls = groups.map(|group| (group, access_of(self.kind(keyspace, group), keyspace.options.mode)));
            self.sampled.push(calls.collect());
        }
    }

    /// Returns `None` if the group of a read has split during its round. The next round repeats that read.
    fn unless_split(
        &self,
        round: &ScanRound,
        response: Result<Answered, RequestError>,
    ) -> Result<Option<Answered>, RequestError> {
        let has_newer_map = || self.dispatch.table.view().map.version() > round.view.map.version();
        match response {
            Err(RequestError::WrongGroup { .. }) if has_newer_map() => Ok(None),
            response => response.map(Some),
        }
    }

    /// Sends the reads that the merge plans for a round, and buffers their rows.
    async fn read_rows(&mut self, round: &ScanRound) -> Result<(), RequestError> {
        let reads = self.merge.plan();
        self.sample(round, reads.iter().map(|read| read.group));
        let dispatch = self.dispatch.clone();
        let mut responses = FuturesUnordered::new();
        for request in self.requests(round, &reads) {
            responses.push(send(&dispatch, request, round.trace));
        }

        while let Some((reads, node, response)) = responses.next().await {
            let [read] = reads[..] else {
                let silent_node = if matches!(response, Err(RequestError::Unreachable { .. })) { node } else { None };
                for failed in self.add_pages(reads, response)? {
                    let (mut request, reads) = self.group_request(round, failed);
                    request.failed_attempt = Some(Box::new(FailedAttempt { silent_node }));
                    responses.push(send(&dispatch, (request, reads), round.trace));
                }
                continue;
            };

            let Some(Answered { answer, receipt }) = self.unless_split(round, response)? else { continue };
            match answer {
                Answer::Rows { rows, next } => self.add_rows(read, rows_of(rows, Vec::new()), next, receipt)?,
                Answer::ObjectRows { rows, next } => self.add_rows(read, rows_of(Vec::new(), rows), next, receipt)?,
                other => return Err(unexpected_answer(&other)),
            }
        }
        Ok(())
    }

    /// Buffers the response to a node scan. Returns the reads that it has not served.
    fn add_pages<'a>(
        &mut self,
        reads: Vec<&'a Read>,
        response: Result<Answered, RequestError>,
    ) -> Result<Vec<&'a Read>, RequestError> {
        let (pages, shared) = match response {
            Ok(Answered { answer: Answer::Pages(pages), receipt }) => (pages, receipt),
            Ok(other) => return Err(unexpected_answer(&other.answer)),
            Err(error) if ends_scan(&error) => return Err(error),
            Err(_) => return Ok(reads),
        };

        let mut pages = pages.into_iter().peekable();
        let mut failed = Vec::new();
        for read in reads {
            let Some(page) = pages.next_if(|page| page.group == read.group) else {
                failed.push(read);
                continue;
            };
            let receipt = page.receipt(&shared);
            self.add_rows(read, rows_of(page.rows, page.object_rows), page.next, receipt)?;
        }
        Ok(failed)
    }

    /// Buffers the rows of one group. Its next read starts at `next`, which must lie beyond the start of this one,
    /// unless a row exceeds a hard limit. Otherwise the scan would never end.
    fn add_rows(
        &mut self,
        read: &Read,
        rows: Vec<Row>,
        next: Option<Bytes>,
        receipt: Receipt,
    ) -> Result<(), RequestError> {
        let is_at_large_row = read.has_hard_limit && rows.is_empty() && next.as_ref() == Some(&read.from);
        let is_stuck = next.as_ref().is_some_and(|next| rank(self.direction, next) <= rank(self.direction, &read.from));
        if is_stuck && !is_at_large_row {
            return Err(unexpected_answer(&Answer::Rows { rows: Vec::new(), next }));
        }
        self.merge.add(read, rows, next);
        self.add_receipt(read.group, receipt);
        Ok(())
    }

    fn add_receipt(&mut self, group: GroupId, mut receipt: Receipt) {
        if let Some(proof) = &mut self.proof {
            proof.add(&receipt);
            self.dispatch.positions.learn(&receipt);
        }

        // The latest receipt also stands for earlier rows, which can come from sealed slots.
        let had_no_bound = || self.receipts.get(&group).is_some_and(|earlier| earlier.staleness.is_none());
        if receipt.achieved == Level::Eventual && had_no_bound() {
            receipt.staleness = None;
            receipt.basis = StalenessBasis::None;
        }
        self.receipts.insert(group, Box::new(receipt));
    }

    /// Tells the merge about the owners of the slots.
    fn assign_slots(&mut self, keyspace: &Keyspace) -> Result<(), RequestError> {
        match (self.slot, &self.snapshot) {
            (None, None) => self.merge.assign(keyspace.slots.sets().iter().map(|(group, slots)| (*group, *slots))),
            (None, Some(snapshot)) => self.merge.assign(owners_at(snapshot, keyspace)?.into_iter()),
            (Some(slot), snapshot) => {
                let group = keyspace.slots.group_of(slot);
                let owner = snapshot.as_ref().map_or(Ok(group), |snapshot| owner_at(snapshot, keyspace, group))?;
                self.merge.assign(once((owner, once(slot).collect())));
            }
        }
        Ok(())
    }
}

/// Returns the response to a request, with the reads that it carries and the node of a node scan.
async fn send<'a>(
    dispatch: &Arc<Dispatch>,
    (request, reads): ScanRequest<'a>,
    trace: Option<TraceContext>,
) -> (Vec<&'a Read>, Option<NodeId>, Result<Answered, RequestError>) {
    (reads, request.only_node, dispatch.ask(request, trace).await)
}

/// Converts the rows of a group with a log, or of a `leaderless` group.
fn rows_of(rows: Vec<(Bytes, VersionedValue)>, object_rows: Vec<(Bytes, Siblings)>) -> Vec<Row> {
    if object_rows.is_empty() {
        rows.into_iter().map(|(key, value)| (key, RowValues::Ordered(value))).collect()
    } else {
        object_rows.into_iter().map(|(key, siblings)| (key, RowValues::Leaderless(Box::new(siblings.into())))).collect()
    }
}

/// Returns the boundary at which a scan with this resume token continues. It is empty at the beginning.
fn resume_at(token: &Bytes, keyspace: KeyspaceId, direction: Direction) -> Result<Bytes, RequestError> {
    if token.is_empty() {
        return Ok(Bytes::new());
    }

    let Some((id, boundary)) = resume_token::decode(token, direction) else {
        let reason = "this release cannot read the resume token; start the scan again".into();
        return Err(RequestError::Invalid { reason });
    };
    if id != keyspace {
        return Err(other_history());
    }
    Ok(boundary)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_server::pools::{Account, Pools};

    #[tokio::test]
    async fn scans_are_rejected_when_their_state_in_the_groups_fills_the_pool() {
        let pools = Pools::new(1 << 20);
        let (dispatch, _) = crate::dispatch::tests::dispatch(9);
        let account = Account::open(&pools.connection(([127, 0, 0, 1], 1).into()));
        let request = v1::ScanRequest { keyspace: "k".into(), ..Default::default() };
        let start = |_| Scan::new(dispatch.clone(), request.clone()).err();
        let errors = account.enter(|| [(); 5].map(start));
        assert_eq!(errors, [None, None, None, None, Some(RequestError::Overloaded)]);
        assert_eq!(pools.used(), 0, "the charges end with the call");
    }

    /// A client may continue its scan at a router of another release.
    #[test]
    fn resume_tokens_match_the_golden_file() {
        fulcrum_test_support::encodings::Encodings::default()
            .with_bytes("after a key", &resume_token::after(KeyspaceId(7), b"k"))
            .with_bytes("at a boundary", &resume_token::at(KeyspaceId(7), b"k"))
            .with_bytes("with a moment", &resume_token::with_moment(&resume_token::after(KeyspaceId(7), b"k"), b"m"))
            .with::<fulcrum_types::ReadMoment>("ReadMoment")
            .assert_golden(env!("CARGO_MANIFEST_DIR"), "scan-tokens");
    }

    #[test]
    fn a_resume_token_continues_after_its_key_or_at_its_boundary() {
        for (direction, after_k) in [(Direction::Forward, "k\0"), (Direction::Reverse, "k")] {
            let id = KeyspaceId(7);
            assert_eq!(resume_at(&resume_token::after(id, b"k"), id, direction).unwrap(), after_k);
            assert_eq!(resume_at(&resume_token::at(id, b"k"), id, direction).unwrap(), "k");
            assert_eq!(resume_at(&"another form".into(), id, direction).unwrap_err().code(), "INVALID");
            assert_eq!(resume_at(&resume_token::after(KeyspaceId(8), b"k"), id, direction), Err(other_history()));
            let with_moment = resume_token::with_moment(&resume_token::after(id, b"k"), b"moment");
            assert_eq!(resume_at(&with_moment, id, direction).unwrap(), after_k);
            assert_eq!(resume_token::moment(&with_moment).unwrap(), "moment");
            assert_eq!(resume_token::moment(&resume_token::after(id, b"k")), None);
            assert_eq!(resume_at(&Bytes::new(), id, direction).unwrap(), "");
        }
    }
}
