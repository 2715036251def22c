//! Gathers the responses of the groups of each [`NodeScan`] into one response.
//!
//! The read of each group is an ordinary request with an internal id. It ends by its deadline, so the scan does too.

use crate::event::{Output, RequestId};
use fulcrum_cluster::limits::LARGE_BYTES;
use fulcrum_types::budget::{Budget, Share};
use fulcrum_types::{Answer, Answered, Direction, GroupPage, NodeScan, Receipt, RequestError};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The scans that wait for some of their groups.
#[derive(Default)]
pub(super) struct NodeScans {
    by_last_read: BTreeMap<u64, Box<PendingScan>>,
}

pub(super) struct PendingScan {
    id: RequestId,
    /// The ids of the reads.
    reads: RangeInclusive<u64>,
    unanswered: usize,
    direction: Direction,
    total_limit: usize,
    pages: Vec<GroupPage>,
    /// The receipt of the first page. Until then, the error of the latest group.
    receipt: Result<Receipt, RequestError>,
    /// Size of `pages`.
    bytes: usize,
    /// Counts large `pages` against the node's limit, while a slow group delays them.
    share: Option<Share>,
}

impl NodeScans {
    /// Registers a scan whose groups are read under the ids `reads`.
    pub(super) fn open(&mut self, id: RequestId, scan: &NodeScan, reads: RangeInclusive<u64>) {
        let pending = PendingScan {
            id,
            reads,
            unanswered: scan.groups.len(),
            direction: scan.query.direction,
            total_limit: scan.total_limit.max(1) as usize,
            pages: Vec::with_capacity(scan.groups.len()),
            receipt: Err(RequestError::NotReady),
            bytes: 0,
            share: None,
        };
        self.by_last_read.insert(*pending.reads.end(), Box::new(pending));
    }

    /// Returns the scan to which a request belongs.
    pub(super) fn of_read(&mut self, read: RequestId) -> Option<&mut PendingScan> {
        let (_, scan) = self.by_last_read.range_mut(read.0..).next()?;
        if scan.reads.contains(&read.0) { Some(scan.as_mut()) } else { None }
    }

    /// Removes the scan of this read. Returns its response, and the share that counts it.
    pub(super) fn close(&mut self, read: RequestId) -> Option<(Output, Option<Share>)> {
        let last_read = *self.of_read(read)?.reads.end();
        let PendingScan { id, direction, total_limit, mut pages, receipt, share, .. } =
            *self.by_last_read.remove(&last_read)?;
        pages.sort_unstable_by_key(|page| page.group);
        keep_first_rows(&mut pages, direction, total_limit);
        let result = receipt.map(|receipt| Answered { answer: Answer::Pages(pages), receipt });
        Some((Output::Reply { id, result }, share))
    }
}

impl PendingScan {
    /// Adds the result of one group. A group gets no page if it has failed, or if `budget` has no room for its rows.
    pub(super) fn add(&mut self, result: Result<Answered, RequestError>, budget: &Budget) {
        self.unanswered -= 1;
        let answered = match result {
            Ok(answered) => answered,
            Err(error) => return self.note_failure(error),
        };

        let bytes = self.bytes + answered.answer.read_bytes();
        if bytes >= LARGE_BYTES {
            if budget.is_spent() {
                return self.note_failure(RequestError::throttled(bytes));
            }
            self.share = Some(budget.take(bytes));
        }
        self.bytes = bytes;

        if self.receipt.is_err() {
            self.receipt = Ok(answered.receipt.clone());
        }
        if let Ok(shared) = &self.receipt {
            self.pages.extend(GroupPage::new(answered, shared));
        }
    }

    fn note_failure(&mut self, error: RequestError) {
        if self.receipt.is_err() {
            self.receipt = Err(error);
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.unanswered == 0
    }
}

/// Keeps the first `limit` rows of all pages together. A page then ends before its first dropped row.
fn keep_first_rows(pages: &mut [GroupPage], direction: Direction, limit: usize) {
    if pages.iter().flat_map(GroupPage::keys).count() <= limit {
        return;
    }

    let mut keys: Vec<_> = pages.iter().flat_map(GroupPage::keys).collect();
    let (_, last, _) = keys.select_nth_unstable_by(limit - 1, |left, right| direction.compare(left, right));
    let boundary = direction.after(last);
    for page in pages {
        let first_dropped = page.keys().enumerate().find(|(_, key)| !direction.has_covered(&boundary, key));
        let Some((kept, key)) = first_dropped else { continue };
        page.next = Some(direction.before(key));
        page.rows.truncate(kept);
        page.object_rows.truncate(kept);
    }
}
