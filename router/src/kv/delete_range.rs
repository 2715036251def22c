//! Deletes the keys of a range, page by page.
//!
//! **Guarantee.** The call deletes every key that existed at its start and was not written since. It is not atomic. In
//! the ordered modes, it spares every write that began after its first message, also after a resumption.
//!
//! **Protocol.** The router scans a page of keys and deletes them in one batch. Each delete has the version of its row
//! as its condition, or the causal context of its row in a `leaderless` keyspace. The batch has an idempotency key, so
//! a retry after a failover or a split returns the first outcomes. In the ordered modes, the router reads the
//! [`start`] beside the first page, and skips the rows that are newer. The resume token is that of the scan, plus the
//! start.
//!
//! The scan goes on while a [`window`] of batches is in flight. If a part of a batch fails, the router begins no
//! further one. It reports all other deletes with the token from before that page, and then the error. A resumed call
//! reads these pages again, and no longer finds the deleted keys.

mod start;
mod tombstones;
mod window;

pub(crate) use window::PAGES_MAX;

use crate::calls::session_map_version;
use crate::dispatch::Dispatch;
use crate::kv::batch;
use crate::kv::counting::CallCounter;
use crate::kv::scan::Scan;
use fulcrum_api::trace::Span;
use fulcrum_api::wire::{status, v1};
use fulcrum_cluster::KeyspaceOptions;
use fulcrum_cluster::limits::MAX_BATCH_OPS;
use fulcrum_server::audit::RangeDeleteEntry;
use fulcrum_server::lifecycle::Lifecycle;
use fulcrum_server::telemetry::SpanAttributes;
use fulcrum_types::{ClusterVersion, ErrorAction, KeyRange, Level, RequestError, TraceContext, Version};
use futures::FutureExt;
use futures::future::{BoxFuture, try_join};
use start::{Start, StartRead};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use tonic::Status;
use window::{PageResult, PendingPage, Window};

/// Only the batches of this many pages are traced.
const PAGES_TRACED: u64 = 8;

type ProgressSender = mpsc::Sender<Result<v1::DeleteRangeProgress, Status>>;

/// A range delete in progress.
pub(crate) struct RangeDelete {
    dispatch: Arc<Dispatch>,
    lifecycle: Lifecycle,
    scan: Scan,
    /// A second scan of the range, for [`tombstones`]. Only a group with a log has them.
    second_scan: Option<Scan>,
    /// The first page turns `start_read` into `start`. A `leaderless` keyspace has neither.
    start_read: Option<StartRead>,
    start: Option<Start>,
    keyspace: String,
    /// The session of the deletes.
    session: Option<v1::SessionToken>,
    /// Time limit for reading and deleting one page.
    page_time: Duration,
    /// Number of pages begun so far.
    pages: u64,
    /// `None` once the audit log has it.
    entry: Option<RangeDeleteEntry>,
}

impl RangeDelete {
    /// Checks the request. Deletes nothing yet.
    pub(crate) async fn new(
        dispatch: &Arc<Dispatch>,
        lifecycle: Lifecycle,
        request: v1::DeleteRangeRequest,
        page_time: Duration,
        entry: RangeDeleteEntry,
    ) -> Result<Self, RequestError> {
        // Deleting every key needs the explicit flag, so that a forgotten range deletes nothing.
        let v1::DeleteRangeRequest { keyspace, start, end, prefix, all, resume_token, session } = request;
        let has_range = !start.is_empty() || !end.is_empty() || !prefix.is_empty();
        if all == has_range {
            let reason = "set either a range (`prefix`, `start`, `end`), or `all` to delete every key".into();
            return Err(RequestError::Invalid { reason });
        }

        // The call that has issued a resume token has logged the delete.
        let entry = resume_token.is_empty().then_some(entry);

        // The scan must see every acknowledged write. Each of its pages fits into one batch.
        dispatch.catch_up(session_map_version(session.as_ref()), Instant::now() + page_time).await?;
        let found = dispatch.keyspace(&keyspace)?;
        let options = &found.options;

        // Nodes of release 0.2.0 do not serve the read of a start. A token with a start proves that none is left.
        let resumed = start::entries_of(&resume_token)?;
        let has_start = dispatch.table.view().map.cluster_version >= ClusterVersion::THIRD || !resumed.is_empty();
        let start_read = (has_start && options.mode.is_ordered()).then(|| StartRead {
            keyspace: found.clone(),
            slot: found.slot_of_range(&KeyRange::prefix(&prefix).intersect(KeyRange::new(start.clone(), end.clone()))),
            session: session.clone().map(Into::into),
            resumed,
        });

        let keys = v1::ScanRequest {
            keyspace: keyspace.clone(),
            start,
            end,
            prefix,
            resume_token,
            options: Some(complete_read(options)),
            keys_only: true,
            ..v1::ScanRequest::default()
        };
        let second_scan = options.mode.is_ordered().then(|| Scan::new(dispatch.clone(), keys.clone())).transpose()?;
        let scan = Scan::new(dispatch.clone(), keys)?.with_page_rows(MAX_BATCH_OPS);
        let dispatch = dispatch.clone();
        Ok(Self {
            dispatch,
            lifecycle,
            scan,
            second_scan,
            start_read,
            start: None,
            keyspace,
            session,
            page_time,
            pages: 0,
            entry,
        })
    }

    /// Deletes until the range ends, an error occurs, or the client cancels the call.
    pub(crate) async fn run(mut self, span: Span, mut counter: CallCounter, client: ProgressSender) {
        let pass_is_due = Notify::new();
        let passes = tombstones::pass_when_due(self.second_scan.take(), &pass_is_due, self.page_time);
        let last = tokio::select! {
            biased;
            () = client.closed() => return,
            last = self.delete_all(span.context(), &mut counter, &client, &pass_is_due) => last,
            never = Box::pin(passes) => match never {},
        };

        counter.record(last.as_ref().err());
        span.set_number("fulcrum.pages", self.pages);
        span.end(last.as_ref().err());
        // The client may have disconnected.
        let _ = client.send(last.map_err(|error| status::error_to_status(&error))).await;
    }

    /// Sends the progress of all pages but the last, and returns that of the last.
    async fn delete_all(
        &mut self,
        trace: Option<TraceContext>,
        counter: &mut CallCounter,
        client: &ProgressSender,
        pass_is_due: &Notify,
    ) -> Result<v1::DeleteRangeProgress, RequestError> {
        let mut messages = 0;
        let mut count_message = || {
            counter.record(None);
            messages += 1;
            if messages % tombstones::PAGES_PER_PASS == 0 {
                pass_is_due.notify_one();
            }
        };
        let mut window = Window::new(self.scan.groups().len(), self.page_time, &mut count_message);
        let stop = self.begin_pages(&mut window, trace, client).await.err();
        window.finish(stop).await
    }

    /// Reads pages and begins their deletes, until the range ends or a page fails.
    async fn begin_pages<'a>(
        &mut self,
        window: &mut Window<'a>,
        trace: Option<TraceContext>,
        client: &'a ProgressSender,
    ) -> Result<(), RequestError> {
        loop {
            // Pages that begin early must not take the room of other calls.
            if self.dispatch.is_crowded() {
                window.drain().await;
            }
            window.await_room().await;
            let place = window.beside(client.reserve()).await;
            let place = place.map_err(|_| RequestError::Stopped { reason: "the client has disconnected".into() })?;
            if window.has_failed() {
                return Ok(());
            }

            // A router stops between two pages, so that the client has the exact counts.
            if self.lifecycle.stopped().now_or_never().is_some() {
                return Err(RequestError::Stopped { reason: "the router is stopping".into() });
            }

            let began = Instant::now();
            let until = began + self.page_time;
            let previous_token = self.scan.resume_token();
            let trace = if self.pages < PAGES_TRACED { trace } else { None };
            self.pages += 1;
            let page = window.beside(self.next_page(until, trace)).await?;
            if window.has_failed() {
                return Ok(());
            }

            // The logged time precedes every delete. An attempt that cannot read its range is not logged.
            if let Some(entry) = self.entry.take() {
                entry.write();
            }

            let is_last = page.resume_token.is_empty();
            let key_bytes = page.rows.iter().map(|row| row.key.len() + row.context.len()).sum();
            let [previous_token, next_token] = [previous_token, page.resume_token].map(|token| match &self.start {
                Some(start) => start.add_to(token),
                None => token,
            });
            let pending = PendingPage { place, began, key_bytes, previous_token, next_token };
            window.begin(pending, self.delete_rows(page.rows, until, trace));
            if is_last {
                return Ok(());
            }
        }
    }

    /// Reads a page. Reads the start beside the first one, so that it costs no round trip.
    async fn next_page(&mut self, until: Instant, trace: Option<TraceContext>) -> Result<v1::ScanPage, RequestError> {
        let page = self.scan.next_page(until, trace);
        let Some(start_read) = self.start_read.take() else { return page.await };
        let (page, start) = try_join(page, start_read.run(&self.dispatch, until, trace)).await?;
        self.session = Some((&start.session()).into());
        self.start = Some(start);
        Ok(page)
    }

    /// Deletes the rows of a page in one batch, except those that were written after the start.
    fn delete_rows(
        &self,
        mut rows: Vec<v1::scan_page::Row>,
        until: Instant,
        trace: Option<TraceContext>,
    ) -> BoxFuture<'static, PageResult> {
        let is_later = |row: &mut v1::scan_page::Row| match (&self.start, &row.value) {
            (Some(start), Some(value)) => !start.covers(&row.key, Version(value.version)),
            _ => false,
        };
        let later_rows = rows.extract_if(.., is_later).count() as u64;

        let dispatch = self.dispatch.clone();
        let keyspace = self.keyspace.clone();
        let request = v1::BatchWriteRequest {
            keyspace: keyspace.clone(),
            writes: rows.into_iter().map(delete_if_unchanged).collect(),
            session: self.session.clone(),
            ..v1::BatchWriteRequest::default()
        };

        Box::pin(async move {
            let mut written = v1::BatchWriteResponse::default();
            if !request.writes.is_empty() {
                match batch::write_items(&dispatch, request, until, trace).await {
                    Ok((response, _)) => written = response,
                    Err(error) => return (v1::DeleteRangeProgress::default(), Some(error)),
                }
            }
            let (mut progress, error) = summarise(written);
            progress.skipped += later_rows;
            dispatch.metrics.range_deleted(&keyspace, progress.deleted);
            (progress, error)
        })
    }
}

/// Returns the options of a read that sees every acknowledged write, in any mode.
///
/// Without a session token, only a primary with a valid lease serves a `session` read. In a `leaderless` keyspace, the
/// read quorum must overlap every write quorum.
fn complete_read(options: &KeyspaceOptions) -> v1::ReadOptions {
    v1::ReadOptions {
        consistency: Some(Level::Session.into()),
        read_quorum: if options.mode.is_ordered() { 0 } else { options.overlapping_read_quorum() },
        ..v1::ReadOptions::default()
    }
}

/// Counts the outcomes of a batch. Also returns an error of the batch, preferably one with an unknown outcome.
fn summarise(written: v1::BatchWriteResponse) -> (v1::DeleteRangeProgress, Option<RequestError>) {
    use v1::batch_write_response::item::Result as Item;
    use v1::write_outcome::Outcome;
    let mut progress = v1::DeleteRangeProgress { receipts: written.receipts, ..v1::DeleteRangeProgress::default() };
    let mut errors = Vec::new();

    for item in written.items.into_iter().filter_map(|item| item.result) {
        match item {
            Item::Error(error) => errors.push(status::error_from_wire(error)),
            Item::Outcome(written) => match written.outcome {
                // The key has expired, or another client has deleted it.
                Some(Outcome::ConditionFailed(failed)) if failed.current_version.is_none() => {}
                Some(Outcome::Applied(_)) => progress.deleted += 1,
                // In a `leaderless` keyspace, siblings remain if a client has written since the scan.
                Some(Outcome::Stored(stored)) if stored.siblings == 0 => progress.deleted += 1,
                _ => progress.skipped += 1,
            },
        }
    }

    let worst_error = errors.into_iter().max_by_key(|error| error.action() == ErrorAction::CheckOutcome);
    (progress, worst_error)
}

/// Returns a delete that spares every write since the scan has read `row`.
fn delete_if_unchanged(row: v1::scan_page::Row) -> v1::Write {
    // Only the rows of a `leaderless` keyspace have a causal context, which replaces the condition.
    let condition = match row.value {
        Some(value) if row.context.is_empty() => {
            Some(v1::Condition { must: Some(v1::condition::Must::Version(value.version)) })
        }
        _ => None,
    };
    let mutation = Some(v1::write::Mutation::Delete(v1::write::Delete {}));
    v1::Write { key: row.key, condition, mutation, context: row.context }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::{Mode, WriteOutcome};

    #[test]
    fn only_keys_that_still_have_a_value_count_as_skipped() {
        let stored = |siblings| WriteOutcome::Stored { context: "c".into(), siblings };
        let outcomes = [
            WriteOutcome::Applied { version: Version(9), existed: true },
            WriteOutcome::ConditionFailed { current: Some(Version(8)) },
            WriteOutcome::ConditionFailed { current: None },
            stored(0),
            stored(1),
        ];
        let unknown = RequestError::Unknown { reason: "no response".into() };
        let errors = [&RequestError::Overloaded, &unknown, &RequestError::SlotMoving];
        let items = outcomes.into_iter().map(Into::into).chain(errors.map(Into::into)).collect();
        let (progress, error) = summarise(v1::BatchWriteResponse { items, receipts: Vec::new() });
        assert_eq!((progress.deleted, progress.skipped), (2, 2));
        assert_eq!(error.map(|error| error.code()), Some("UNKNOWN"));
    }

    #[test]
    fn the_scan_of_a_leaderless_keyspace_overlaps_every_write_quorum() {
        for (write_quorum, read_quorum, expected) in [(1, 1, 3), (2, 1, 2), (3, 2, 2)] {
            let options = KeyspaceOptions { write_quorum, read_quorum, ..KeyspaceOptions::of(Mode::Leaderless, 3) };
            assert_eq!(complete_read(&options).read_quorum, expected);
        }
    }
}
