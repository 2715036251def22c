//! Follows one group's log for one watch, step by step.
//!
//! Each step requests the changes after the cursor. The node waits up to 500 ms for a change. An empty response tells
//! the client that nothing changed, and includes a staleness bound. If a node is unreachable or cannot prove the bound,
//! the router retries the step on another replica. If no replica serves the group for [`GROUP_TIMEOUT`], the watch
//! ends. The client can resume it later.

use super::{ResponseSender, request};
use crate::dispatch::Dispatch;
use crate::service::unexpected;
use fulcrum_common::Keyspace;
use fulcrum_common::routing::understood;
use fulcrum_common::wire::types::micros;
use fulcrum_common::wire::v1;
use fulcrum_types::{
    Answer, Answered, Change, ChangesQuery, Cursor, ErrorAction, GroupId, Level, Query, Receipt, ReplicatedTime,
    RequestError, Selection, WatchPosition,
};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Staleness bound that a replica must prove before it may report that nothing changed.
pub(super) const FRESH: Level = Level::Bounded(Duration::from_secs(2));
/// How long a node waits for a change. This is shorter than the router's timeout for a node's response.
const WAIT: Duration = Duration::from_millis(500);
const WATCH_PAGE_BYTES: u32 = 256 * 1024;
/// Time limit for trying all replicas once.
const ROUND: Duration = Duration::from_secs(2);
/// How long a group may be unavailable before the watch ends.
const GROUP_TIMEOUT: Duration = Duration::from_secs(30);
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// The part of a watch that follows one group.
pub(super) struct GroupWatcher {
    pub(super) dispatch: Arc<Dispatch>,
    pub(super) keyspace: Arc<Keyspace>,
    pub(super) group: GroupId,
    pub(super) selection: Selection,
    pub(super) position: WatchPosition,
    pub(super) responses: ResponseSender,
}

/// The result of one poll of a group's log: the changes after the old cursor, and the new cursor.
pub(super) struct WatchPage {
    pub(super) changes: Vec<Change>,
    pub(super) reached: Cursor,
    time: ReplicatedTime,
    receipt: Receipt,
}

impl GroupWatcher {
    /// Follows the group until an error ends the watch, and returns the error. Does not return when the client
    /// disconnects: the caller must detect that.
    pub(super) async fn run(mut self) -> RequestError {
        loop {
            let gone_on = match self.position.loading.clone() {
                Some(through) => self.load_page(&through).await,
                None => self.advance().await,
            };
            if let Err(error) = gone_on {
                return error;
            }
        }
    }

    async fn advance(&mut self) -> Result<(), RequestError> {
        let page = self.poll(WAIT).await?;
        self.position.cursor = page.reached;
        self.send(Vec::new(), page.changes, page.time, &page.receipt).await;
        Ok(())
    }

    /// Returns the changes after the cursor.
    pub(super) async fn poll(&self, wait: Duration) -> Result<WatchPage, RequestError> {
        let query = ChangesQuery {
            after: Some(self.position.cursor),
            selection: self.selection.clone(),
            max_bytes: WATCH_PAGE_BYTES,
            wait,
        };
        let answered = self.ask(FRESH, Query::Changes(query)).await?;
        match answered.answer {
            Answer::Changes { changes, reached, time } => Ok(WatchPage {
                changes,
                reached,
                time,
                receipt: answered.receipt,
            }),
            other => Err(unexpected(&other)),
        }
    }

    /// Retries a read until it succeeds, fails with a non-retryable error, or the group has been unavailable for
    /// `GROUP_TIMEOUT`.
    pub(super) async fn ask(&self, level: Level, query: Query) -> Result<Answered, RequestError> {
        let began = Instant::now();
        let mut pause = PAUSE_MIN;
        loop {
            let started = Instant::now();
            let mut request = request(&self.keyspace, self.group, level, query.clone(), started + ROUND);
            if let (fulcrum_types::Operation::Read(read), true) = (&mut request.operation, self.has_begun()) {
                read.seen = Some(self.position.cursor.position);
            }
            let reply = self.dispatch.run_uncounted(&request, started).await;
            let error = match reply.and_then(understood) {
                Ok(answered) => return Ok(answered),
                Err(error) => error,
            };
            if self.dispatch.table.view().map.keyspace(self.keyspace.id).is_none() {
                let keyspace = self.keyspace.name.clone();
                return Err(RequestError::UnknownKeyspace { keyspace });
            }
            let may_pass = matches!(
                error.action(),
                ErrorAction::Retry | ErrorAction::Redirect | ErrorAction::CheckOutcome
            );
            if !may_pass || began.elapsed() >= GROUP_TIMEOUT {
                return Err(error);
            }
            tracing::debug!(group = %self.group, %error, "retrying a step of a watch");
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    /// Returns whether the watch already has a position in the log.
    pub(super) fn has_begun(&self) -> bool {
        self.position.cursor != Cursor::default()
    }

    /// Sends a message to the client. Blocks while the client has not read earlier messages, which limits the speed of
    /// the watch.
    pub(super) async fn send(
        &self,
        current: Vec<v1::scan_page::Row>,
        changes: Vec<Change>,
        time: ReplicatedTime,
        receipt: &Receipt,
    ) {
        let count = current.len() + changes.len();
        if count > 0 {
            self.dispatch.metrics.watch_sent(&self.keyspace.name, count);
        }
        let response = v1::WatchResponse {
            start: None,
            group: self.group.0,
            current,
            changes: changes.into_iter().map(Into::into).collect(),
            position: Some(self.position.clone().into()),
            time_ms: time.0,
            staleness_us: receipt.staleness.map(micros),
            replica: receipt.replica.0,
            map_version: receipt.map_version.0,
        };
        if self.responses.send(Ok(response)).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl WatchPage {
    pub(super) fn time(&self) -> ReplicatedTime {
        self.time
    }

    pub(super) fn receipt(&self) -> &Receipt {
        &self.receipt
    }
}
