//! Scans all groups of a keyspace and returns their rows in key order, page by page.
//!
//! Keys are distributed over the groups by hash, so a scan reads all groups side by side. [`merge`] plans the reads and
//! buffers their rows. The resume token is a key. It needs no state in the router, so any router can continue the scan.
//!
//! Each read names the slots that its group owns in one version of the cluster map. If one of them has moved, the read
//! fails, and the scan continues with the new map.

mod merge;

use crate::dispatch::{RoutedRequest, validate_bound};
use crate::service::{GROUP_BYTES, KvService, charge_call, unexpected};
use bytes::Bytes;
use fulcrum_api::trace::Span;
use fulcrum_api::wire::{status, v1};
use fulcrum_cluster::Keyspace;
use fulcrum_server::routing::ReadConsistency;
use fulcrum_types::{Answer, Answered, GroupId, KeyRange, MapVersion, Query, RequestError, ScanQuery};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use merge::{Merge, Page, Read, Row};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::Status;

/// After this many rounds of reads, the scan sends a short or empty page. Its token saves the progress over deleted keys.
const ROUNDS_PER_PAGE: usize = 64;

/// Only this many rounds at the start of a scan are traced. A complete trace of a large scan would be unreadable.
const ROUNDS_TRACED: u64 = 8;

/// Small responses need no reservation, so a scan pays in advance for this many rows of each group.
const UNRESERVED_ROWS: u64 = 24;
const DECODED_ROW_BYTES: usize = 256;

/// The first byte of a resume token says whether the scan continues after the token's key, or at it.
const RESUME_AFTER: u8 = 1;
const RESUME_AT: u8 = 2;

/// Channel for the pages, or for the error that ends the scan.
type PageSender = mpsc::Sender<Result<v1::ScanPage, Status>>;

/// A scan in progress.
pub(crate) struct Scan {
    service: KvService,
    keyspace: Arc<Keyspace>,
    consistency: ReadConsistency,
    end: Bytes,
    merge: Merge,
    /// The map version by which the slots in `merge` are assigned.
    assigned: Option<MapVersion>,
    /// The receipt of each group's latest read.
    receipts: BTreeMap<GroupId, v1::Receipt>,
    /// Number of rounds of reads so far.
    rounds: u64,
    until: Instant,
    span: Span,
}

impl Scan {
    pub(crate) fn new(service: KvService, request: v1::ScanRequest, until: Instant) -> Result<Self, RequestError> {
        let keyspace = service.keyspace(&request.keyspace)?;
        let consistency = ReadConsistency::decode(&keyspace, request.options)?;
        let (start, end) = range(request.start, request.end, &request.prefix)?;
        let start = start.max(resume_at(&request.resume_token)?);
        // An oversized range can fill the pool by itself. The charge below would then report a retryable error.
        validate_bound(&start).and(validate_bound(&end))?;
        let limit = if request.limit == 0 { u64::MAX } else { request.limit };
        let groups = service.dispatch.table.view().map.groups_of(keyspace.id).count();
        let rows = limit.min(groups as u64 * UNRESERVED_ROWS) as usize;
        charge_call(groups * GROUP_BYTES + rows * DECODED_ROW_BYTES)?;
        Ok(Self {
            service,
            keyspace,
            consistency,
            end,
            merge: Merge::new(start, limit),
            assigned: None,
            receipts: BTreeMap::new(),
            rounds: 0,
            until,
            span: Span::none(),
        })
    }

    /// Adds the span of the scan. It ends with the scan.
    pub(crate) fn under(self, span: Span) -> Self {
        Self { span, ..self }
    }

    pub(crate) async fn run(mut self, pages: PageSender) {
        let seen = self.consistency.session.as_ref().map_or(MapVersion::ZERO, |token| token.map_version);
        if let Err(error) = self.service.catch_up(seen, self.until).await {
            return self.end(0, Err(error), &pages).await;
        }
        for given in 0.. {
            match self.page().await {
                Ok(page) if !self.merge.is_finished() => {
                    // A failed send means that the client cancelled the scan. The span records the cancellation when it
                    // is dropped.
                    if pages.send(Ok(page)).await.is_err() {
                        return;
                    }
                }
                last => return self.end(given + 1, last, &pages).await,
            }
        }
    }

    /// Ends the scan by sending the last page or an error. Ends the scan's span before sending, because the caller's
    /// span may end as soon as the response arrives.
    async fn end(mut self, asked: u64, last: Result<v1::ScanPage, RequestError>, pages: &PageSender) {
        self.span.set("fulcrum.pages", asked);
        self.span.end(last.as_ref().err());
        let last = last.map_err(|error| status::error_to_status(&error));
        // The client may have disconnected.
        let _ = pages.send(last).await;
    }

    async fn page(&mut self) -> Result<v1::ScanPage, RequestError> {
        let mut page = Page::default();
        self.merge.fill(&mut page);
        for _ in 0..ROUNDS_PER_PAGE {
            if page.is_ready() || (self.assigned.is_some() && self.merge.is_finished()) {
                break;
            }
            self.read_round().await?;
            self.merge.fill(&mut page);
        }
        let resume_token = match page.rows.last() {
            _ if self.merge.is_exhausted() => Bytes::new(),
            Some((key, _)) => token(key),
            None => [&[RESUME_AT], &self.merge.position()[..]].concat().into(),
        };
        let rows = page.rows.into_iter().map(|(key, values)| values.into_row(key));
        Ok(v1::ScanPage { rows: rows.collect(), resume_token, receipts: self.receipts.values().cloned().collect() })
    }

    /// Runs one round of reads in parallel.
    async fn read_round(&mut self) -> Result<(), RequestError> {
        let asked_by = self.span.context().filter(|_| self.rounds < ROUNDS_TRACED);
        self.rounds += 1;
        let dispatch = &self.service.dispatch;
        let map = dispatch.table.view().map.clone();
        let keyspace = map.keyspace(self.keyspace.id);
        let keyspace = keyspace.ok_or_else(|| map.missing_keyspace(&self.keyspace.name))?;
        if self.assigned.replace(map.version()) != Some(map.version()) {
            let groups = map.groups_of(keyspace.id);
            self.merge.assign(groups.map(|group| (group, keyspace.slots.set_of(group))));
        }
        let mut responses = FuturesUnordered::new();
        for read in self.merge.plan() {
            let request = self.request(keyspace.clone(), &read);
            responses.push(async move { (read, dispatch.ask(request, asked_by).await) });
        }
        while let Some((read, response)) = responses.next().await {
            let Answered { answer, receipt } = match response {
                Err(RequestError::WrongGroup { .. }) if dispatch.table.view().map.version() > map.version() => continue,
                response => response?,
            };
            let (rows, next) = rows_of(answer, &read.start)?;
            self.merge.add(read.group, rows, next);
            self.receipts.insert(read.group, receipt.into());
        }
        Ok(())
    }

    fn request(&self, keyspace: Arc<Keyspace>, read: &Read) -> RoutedRequest {
        let query = Query::Scan(ScanQuery::new(
            KeyRange::new(read.start.clone(), self.end.clone()),
            read.limit,
            read.max_bytes,
        ));
        RoutedRequest {
            keyspace,
            group: read.group,
            operation: self.consistency.request_of_slots(read.group, read.slots, query),
            kind: self.consistency.kind(read.group),
            name: "scan",
            until: self.until,
            passthrough: false,
            in_doubt: false,
            session: None,
        }
    }
}

/// Returns the rows of a response, and the start of the next read. That key must be above `start`, or the scan would
/// never end.
fn rows_of(answer: Answer, start: &Bytes) -> Result<(Vec<Row>, Option<Bytes>), RequestError> {
    let advances = |next: &Option<Bytes>| next.as_ref().is_none_or(|next| next > start);
    match answer {
        Answer::Rows { rows, next } if advances(&next) => {
            let rows = rows.into_iter().map(|(key, value)| (key, Some(value).into()));
            Ok((rows.collect(), next))
        }
        Answer::ObjectRows { rows, next } if advances(&next) => {
            let rows = rows.into_iter().map(|(key, siblings)| (key, siblings.into()));
            Ok((rows.collect(), next))
        }
        other => Err(unexpected(&other)),
    }
}

/// Returns the smallest key above `key`.
pub(crate) fn successor(key: &[u8]) -> Bytes {
    let mut next = Vec::with_capacity(key.len() + 1);
    next.extend_from_slice(key);
    next.push(0);
    next.into()
}

/// Returns the smallest key above all keys with this prefix. An empty result means that there is none.
pub(crate) fn after_prefix(prefix: &[u8]) -> Bytes {
    let kept = prefix.iter().rposition(|byte| *byte != u8::MAX).map_or(0, |last| last + 1);
    let mut end = prefix[..kept].to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end.into()
}

fn range(start: Bytes, end: Bytes, prefix: &Bytes) -> Result<(Bytes, Bytes), RequestError> {
    if !prefix.is_empty() {
        if !start.is_empty() || !end.is_empty() {
            return Err(RequestError::Invalid {
                reason: "set either `prefix` or a range (`start`, `end`), but not both".into(),
            });
        }
        return Ok((prefix.clone(), after_prefix(prefix)));
    }
    if !end.is_empty() && start > end {
        return Err(RequestError::Invalid { reason: "start is greater than end".into() });
    }
    Ok((start, end))
}

/// Returns the resume token for the rows after `key`.
pub(crate) fn token(key: &[u8]) -> Bytes {
    [&[RESUME_AFTER], key].concat().into()
}

/// Returns the first key that a scan with this resume token may return.
fn resume_at(token: &Bytes) -> Result<Bytes, RequestError> {
    match token.split_first() {
        None => Ok(Bytes::new()),
        Some((&RESUME_AFTER, key)) => Ok(successor(key)),
        Some((&RESUME_AT, _)) => Ok(token.slice(1..)),
        Some(_) => Err(RequestError::Invalid {
            reason: "this release cannot read the resume token; start the scan again".into(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_api::budget::{Account, Pools};

    #[tokio::test]
    async fn scans_are_rejected_when_their_state_in_the_groups_fills_the_pool() {
        let (pools, service) = (Pools::new(1 << 20), crate::pipeline::tests::service());
        let account = Account::open(&pools.connection(([127, 0, 0, 1], 1).into()));
        let request = v1::ScanRequest { keyspace: "k".into(), ..Default::default() };
        let start = |_| Scan::new(service.clone(), request.clone(), Instant::now()).err();
        let errors = account.enter(|| [(); 5].map(start));
        assert_eq!(errors, [None, None, None, None, Some(RequestError::Overloaded)]);
        assert_eq!(pools.used(), 0, "the charges end with the call");
    }

    #[test]
    fn the_range_of_a_prefix_ends_at_the_next_prefix() {
        assert_eq!(after_prefix(b"ab").as_ref(), b"ac");
        assert_eq!(after_prefix(b"a\xff\xff").as_ref(), b"b");
        assert_eq!(after_prefix(b"\xff").as_ref(), b"");
    }

    #[test]
    fn a_resume_token_continues_after_or_at_its_key() {
        assert_eq!(resume_at(&token(b"k")).unwrap(), "k\0");
        assert_eq!(resume_at(&Bytes::from_static(&[RESUME_AT, b'k'])).unwrap(), "k");
        assert!(resume_at(&Bytes::from_static(b"\x09k")).is_err());
        assert_eq!(resume_at(&Bytes::new()).unwrap(), "");
    }
}
