//! Scans all groups of a keyspace and merges their rows in key order, page by page.
//!
//! Keys are distributed over the groups by hash, so each page reads every group from the same start key. Each group's
//! response covers the range up to its last returned key, or up to the end of the range. The merged rows have no gaps
//! only up to the *smallest* of these last keys, so the page ends there. The resume token is the last key of the page.
//! It needs no state in the router, so any router can continue the scan.
//!
//! Each page asks every group for the slots that it owns in one version of the cluster map, so that a key comes from
//! exactly one group. If a slot moves meanwhile, the router reads the page again.

use crate::dispatch::RoutedRequest;
use crate::service::{KvService, unexpected};
use bytes::Bytes;
use fulcrum_common::Keyspace;
use fulcrum_common::limits;
use fulcrum_common::routing::ReadConsistency;
use fulcrum_common::trace::Span;
use fulcrum_common::wire::kv::KeyValues;
use fulcrum_common::wire::{status, v1};
use fulcrum_types::{Answer, GroupId, MapVersion, Query, Receipt, RequestError, SlotSet, TraceContext};
use futures::future::try_join_all;
use prost::Message;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::Status;

/// Maximum number of rows that a page requests from each group.
const ROWS_PER_GROUP: u32 = 512;
const BYTES_PER_GROUP: u32 = 1024 * 1024;

/// Maximum size of keys and values in one page, unless a single row is larger. With all other fields, the message stays
/// below 4 MiB, which is the default limit of most clients.
const PAGE_BYTES: usize = 3 * 1024 * 1024;

/// Only this many pages at the start of a scan are traced. A complete trace of a large scan would be unreadable.
const PAGES_FOLLOWED: u64 = 8;

/// Version of the resume token. It is the token's first byte.
const TOKEN_VERSION: u8 = 1;

/// Channel for the pages, or for the error that ends the scan.
type PageSender = mpsc::Sender<Result<v1::ScanPage, Status>>;

/// A scan in progress.
pub(crate) struct Scan {
    service: KvService,
    keyspace: Arc<Keyspace>,
    consistency: ReadConsistency,
    start: Bytes,
    end: Bytes,
    /// Number of rows that may still be returned.
    left: u64,
    until: Instant,
    span: Span,
}

struct GroupRows {
    rows: Vec<(Bytes, KeyValues)>,
    complete: bool,
    receipt: Receipt,
}

impl Scan {
    pub(crate) fn new(service: KvService, request: v1::ScanRequest, until: Instant) -> Result<Self, RequestError> {
        let keyspace = service.keyspace(&request.keyspace)?;
        let consistency = ReadConsistency::decode(&keyspace, request.options)?;
        let (start, end) = range(request.start, request.end, &request.prefix)?;
        let start = match resume_after(&request.resume_token)? {
            Some(key) => successor(&key),
            None => start,
        };
        let left = if request.limit == 0 { u64::MAX } else { request.limit };
        Ok(Self {
            service,
            keyspace,
            consistency,
            start,
            end,
            left,
            until,
            span: Span::none(),
        })
    }

    /// Adds the span of the scan. It ends with the scan.
    pub(crate) fn under(self, span: Span) -> Self {
        Self { span, ..self }
    }

    pub(crate) async fn run(mut self, pages: PageSender) {
        let seen = self
            .consistency
            .session
            .as_ref()
            .map_or(MapVersion::ZERO, |token| token.map_version);
        if let Err(error) = self.service.catch_up(seen, self.until).await {
            return self.end(0, Err(error), &pages).await;
        }
        for given in 0.. {
            let page = self.page(given).await;
            let goes_on = |page: &v1::ScanPage| !page.resume_token.is_empty() && self.left > 0;
            match page {
                Ok(page) if goes_on(&page) => {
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

    async fn page(&mut self, number: u64) -> Result<v1::ScanPage, RequestError> {
        let limit = u32::try_from(self.left).unwrap_or(u32::MAX).clamp(1, ROWS_PER_GROUP);
        let asked_by = self.span.context().filter(|_| number < PAGES_FOLLOWED);
        let parts = self.parts(limit, asked_by).await?;
        let receipts = parts.iter().map(|part| part.receipt.clone().into()).collect();
        let (mut rows, mut complete) = merge(parts);
        let fits = usize::try_from(self.left).unwrap_or(usize::MAX).min(fitting(&rows));
        if rows.len() > fits {
            rows.truncate(fits);
            complete = false;
        }
        self.left -= rows.len() as u64;
        let resume_token = match rows.last() {
            Some((key, _)) if !complete => {
                self.start = successor(key);
                token(key)
            }
            _ => Bytes::new(),
        };
        let rows = rows.into_iter().map(|(key, values)| values.into_row(key)).collect();
        Ok(v1::ScanPage {
            rows,
            resume_token,
            receipts,
        })
    }

    /// Reads the next rows of every group that owns slots.
    async fn parts(&self, limit: u32, asked_by: Option<TraceContext>) -> Result<Vec<GroupRows>, RequestError> {
        let table = &self.service.dispatch.table;
        loop {
            let map = table.view().map.clone();
            let keyspace = map.keyspace(self.keyspace.id);
            let keyspace = keyspace.ok_or_else(|| map.missing_keyspace(&self.keyspace.name))?;
            let mut parts = Vec::new();
            for group in map.groups_of(keyspace.id) {
                let slots = keyspace.slots.set_of(group);
                if !slots.is_empty() {
                    parts.push(self.part(keyspace.clone(), group, slots, limit, asked_by));
                }
            }
            match try_join_all(parts).await {
                Err(RequestError::WrongGroup { .. }) if table.view().map.version() > map.version() => {}
                result => return result,
            }
        }
    }

    async fn part(
        &self,
        keyspace: Arc<Keyspace>,
        group: GroupId,
        slots: SlotSet,
        limit: u32,
        asked_by: Option<TraceContext>,
    ) -> Result<GroupRows, RequestError> {
        let mut start = self.start.clone();
        loop {
            let query = Query::Scan {
                start,
                end: self.end.clone(),
                limit,
                max_bytes: BYTES_PER_GROUP.min(limits::MAX_SCAN_BYTES),
            };
            let operation = self.consistency.request_of_slots(group, slots, query);
            let request = RoutedRequest {
                keyspace: keyspace.clone(),
                group,
                operation,
                kind: self.consistency.kind(group),
                name: "scan",
                until: self.until,
                passthrough: false,
                in_doubt: false,
                session: None,
            };
            let answered = self.service.dispatch.ask(request, asked_by).await?;
            let (rows, next): (Vec<_>, _) = match answered.answer {
                Answer::Rows { rows, next } => {
                    let rows = rows.into_iter().map(|(key, value)| (key, Some(value).into()));
                    (rows.collect(), next)
                }
                Answer::ObjectRows { rows, next } => {
                    let rows = rows.into_iter().map(|(key, siblings)| (key, siblings.into()));
                    (rows.collect(), next)
                }
                other => return Err(unexpected(&other)),
            };
            match next {
                Some(next) if rows.is_empty() => start = next,
                next => {
                    return Ok(GroupRows {
                        rows,
                        complete: next.is_none(),
                        receipt: answered.receipt,
                    });
                }
            }
        }
    }
}

/// Merges the groups' rows in key order. If some groups returned only part of the range, the result ends at the
/// smallest of their last keys. Returns the rows and whether they cover the whole range.
fn merge(parts: Vec<GroupRows>) -> (Vec<(Bytes, KeyValues)>, bool) {
    let complete_up_to = parts
        .iter()
        .filter(|part| !part.complete)
        .filter_map(|part| part.rows.last())
        .map(|(key, _)| key.clone())
        .min();
    let mut rows: Vec<_> = parts.into_iter().flat_map(|part| part.rows).collect();
    rows.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    if let Some(complete_up_to) = &complete_up_to {
        rows.truncate(rows.partition_point(|(key, _)| key <= complete_up_to));
    }
    (rows, complete_up_to.is_none())
}

/// Returns how many of the first rows fit into a page, at least 1.
fn fitting(rows: &[(Bytes, KeyValues)]) -> usize {
    let sizes = rows.iter().map(|(key, found)| {
        let siblings: usize = found.siblings.iter().map(Message::encoded_len).sum();
        key.len() + found.value.as_ref().map_or(0, |value| value.value.len()) + siblings + found.context.len()
    });
    let totals = sizes.scan(0, |total, size| {
        *total += size;
        Some(*total)
    });
    totals.take_while(|total| *total <= PAGE_BYTES).count().max(1)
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
    let kept = prefix
        .iter()
        .rposition(|byte| *byte != u8::MAX)
        .map_or(0, |last| last + 1);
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
        return Err(RequestError::Invalid {
            reason: "start is greater than end".into(),
        });
    }
    Ok((start, end))
}

pub(crate) fn token(key: &[u8]) -> Bytes {
    let mut token = Vec::with_capacity(key.len() + 1);
    token.push(TOKEN_VERSION);
    token.extend_from_slice(key);
    token.into()
}

fn resume_after(token: &Bytes) -> Result<Option<Bytes>, RequestError> {
    match token.first() {
        None => Ok(None),
        Some(&TOKEN_VERSION) => Ok(Some(token.slice(1..))),
        Some(_) => Err(RequestError::Invalid {
            reason: "this release cannot read the resume token; start the scan again".into(),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::{Epoch, Index, Level, MapVersion, Mode, NodeId, Role, StalenessBasis, Version, Versioned};
    use std::time::Duration;

    fn part(keys: &[&str], complete: bool) -> GroupRows {
        let receipt = Receipt {
            mode: Mode::Sync,
            asked: Level::Eventual,
            achieved: Level::Eventual,
            group: GroupId(1),
            replica: NodeId(1),
            role: Role::Primary,
            epoch: Epoch(1),
            index: Index(1),
            acknowledged_by: Vec::new(),
            durable: false,
            staleness: None,
            basis: StalenessBasis::None,
            map_version: MapVersion(1),
            rounds: 0,
            elapsed: Duration::ZERO,
            quorum: None,
        };
        let value = Versioned {
            value: Bytes::new(),
            version: Version(1),
            expires_at_ms: 0,
        };
        let rows = keys
            .iter()
            .map(|key| (Bytes::copy_from_slice(key.as_bytes()), Some(value.clone()).into()))
            .collect();
        GroupRows {
            rows,
            complete,
            receipt,
        }
    }

    #[test]
    fn a_page_respects_its_size_limit_but_has_at_least_one_row() {
        let row = |bytes: usize| {
            let value = Versioned {
                value: vec![0; bytes].into(),
                version: Version(1),
                expires_at_ms: 0,
            };
            (Bytes::from_static(b"k"), KeyValues::from(Some(value)))
        };
        let third = PAGE_BYTES / 3 - 1;
        assert_eq!(
            fitting(&[row(third), row(third), row(third)]),
            3,
            "three rows fill the page"
        );
        assert_eq!(fitting(&[row(third), row(third), row(third), row(1)]), 3);
        assert_eq!(fitting(&[row(PAGE_BYTES), row(0)]), 1);
    }

    fn keys(rows: &[(Bytes, KeyValues)]) -> Vec<String> {
        rows.iter()
            .map(|(key, _)| String::from_utf8_lossy(key).into_owned())
            .collect()
    }

    #[test]
    fn merged_rows_end_at_the_smallest_last_key_of_the_incomplete_parts() {
        let (rows, complete) = merge(vec![
            part(&["a", "d"], false),
            part(&["b", "c", "e"], true),
            part(&["c1"], false),
        ]);
        assert_eq!(keys(&rows), ["a", "b", "c", "c1"]);
        assert!(!complete);
    }

    #[test]
    fn complete_parts_cover_the_whole_range() {
        let (rows, complete) = merge(vec![part(&["b"], true), part(&[], true), part(&["a"], true)]);
        assert_eq!(keys(&rows), ["a", "b"]);
        assert!(complete);
    }

    #[test]
    fn the_range_of_a_prefix_ends_at_the_next_prefix() {
        assert_eq!(after_prefix(b"ab").as_ref(), b"ac");
        assert_eq!(after_prefix(b"a\xff\xff").as_ref(), b"b");
        assert_eq!(after_prefix(b"\xff").as_ref(), b"");
    }

    #[test]
    fn a_resume_token_continues_after_its_key() {
        let after = resume_after(&token(b"k")).unwrap().unwrap();
        assert_eq!(successor(&after).as_ref(), b"k\0");
        assert!(resume_after(&Bytes::from_static(b"\x09k")).is_err());
        assert_eq!(resume_after(&Bytes::new()).unwrap(), None);
    }
}
