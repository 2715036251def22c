//! Follows one group's log for one watch, step by step.
//!
//! Each step requests the changes after the cursor. The node waits up to 500 ms for a change. An empty response tells
//! the client that nothing changed, and includes a staleness bound. If a node is unreachable or cannot prove the bound,
//! the router retries the step on another replica. If no replica serves the group for [`GROUP_TIMEOUT`], the watch
//! ends. The client can resume it later.
//!
//! A [`GroupWatcher`] ends before an entry that releases or adopts slots. The watch starts a new one for the group when
//! the [`WatchFrontier`] has passed that entry.

use super::request;
use crate::dispatch::Dispatch;
use crate::service::unexpected;
use fulcrum_api::wire::types::micros;
use fulcrum_api::wire::v1;
use fulcrum_cluster::Keyspace;
use fulcrum_server::routing::understood;
use fulcrum_types::{
    Answer, Answered, Change, ChangesQuery, Cursor, ErrorAction, GroupId, Level, LogPosition, OwnershipChange, Query,
    ReadRequest, Receipt, ReplicatedTime, RequestError, Selection, SlotSet, WatchFrontier, WatchPosition, WatchToken,
};
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;
use tonic::Status;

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

/// The messages of a watch to its client, and the token that they add up to.
pub(super) struct WatchOutput {
    pub(super) responses: mpsc::Sender<Result<v1::WatchResponse, Status>>,
    /// Changes only together with a message, so that a message with the whole token agrees with all earlier messages.
    pub(super) frontier: Mutex<WatchFrontier>,
    /// Set when the token has nothing left to load. Later messages then need not search its groups.
    pub(super) current_complete: AtomicBool,
}

impl WatchOutput {
    pub(super) fn frontier(&self) -> MutexGuard<'_, WatchFrontier> {
        self.frontier.lock()
    }

    /// Whether the messages that add up to `token` contain all current values.
    fn is_current_complete(&self, token: &WatchToken) -> bool {
        let is_complete = self.current_complete.load(Ordering::Relaxed) || !token.is_loading();
        self.current_complete.store(is_complete, Ordering::Relaxed);
        is_complete
    }

    /// Waits until the queue has room for a message. Never returns if the client has disconnected.
    async fn reserve(&self) -> mpsc::Permit<'_, Result<v1::WatchResponse, Status>> {
        match self.responses.reserve().await {
            Ok(permit) => permit,
            Err(_) => std::future::pending().await,
        }
    }

    /// Applies `update`, which returns the groups to start. If there are any, sends the whole token to the client.
    pub(super) async fn start(&self, update: impl FnOnce(&mut WatchFrontier) -> Vec<GroupId>) -> Vec<GroupId> {
        let permit = self.reserve().await;
        let mut frontier = self.frontier();
        let groups = update(&mut frontier);
        if !groups.is_empty() {
            permit.send(Ok(v1::WatchResponse {
                start: Some(frontier.token.clone().into()),
                current_complete: self.is_current_complete(&frontier.token),
                ..v1::WatchResponse::default()
            }));
        }
        groups
    }
}

/// The part of a watch that follows one group.
pub(super) struct GroupWatcher<'a> {
    pub(super) dispatch: &'a Dispatch,
    pub(super) keyspace: &'a Arc<Keyspace>,
    pub(super) selection: &'a Selection,
    pub(super) output: &'a WatchOutput,
    /// Limits the groups that hold a page of current values.
    pub(super) pages: &'a Semaphore,
    pub(super) group: GroupId,
    pub(super) position: WatchPosition,
}

/// An entry that releases or adopts slots.
pub(super) type OwnershipEntry = (LogPosition, Box<OwnershipChange>);

/// The result of one poll of a group's log: the changes after the old cursor, and the new cursor.
pub(super) struct WatchPage {
    pub(super) changes: Vec<Change>,
    pub(super) reached: Cursor,
    /// Set if the entry at `reached` releases or adopts slots.
    pub(super) ownership: Option<Box<OwnershipChange>>,
    time: ReplicatedTime,
    receipt: Receipt,
}

impl GroupWatcher<'_> {
    /// Follows the group up to its next change of slot ownership. Returns the groups in which the watch then continues.
    /// Does not return when the client disconnects: the caller must detect that.
    pub(super) async fn run(mut self) -> Result<Vec<GroupId>, RequestError> {
        loop {
            let permit = if self.position.loading.is_empty() { None } else { self.pages.acquire().await.ok() };
            let stop = match self.next_page().await? {
                Some(page) => self.load(page).await?,
                None => {
                    drop(permit);
                    let page = self.poll(WAIT).await?;
                    self.deliver(page).await
                }
            };
            if let Some((at, change)) = stop {
                let group = self.group;
                return Ok(self.output.start(|frontier| frontier.arrive(group, at, *change)).await);
            }
        }
    }

    /// Sends the changes of a poll, except those of keys that the initial load has not reached. Returns the entry
    /// before which the watch must stop, if the poll ended at one.
    pub(super) async fn deliver(&mut self, mut page: WatchPage) -> Option<OwnershipEntry> {
        self.position.cursor = match (&page.ownership, page.changes.last()) {
            (None, _) => page.reached,
            // The token stays before the entry, so that a resumed watch finds it again.
            (Some(_), Some(last)) => Cursor::behind(last.position),
            (Some(_), None) => self.position.cursor,
        };
        if !self.position.loading.is_empty() {
            let is_loaded = |key: &[u8]| self.position.has_loaded(key, self.keyspace.slot_of(key));
            page.changes.retain(|change| is_loaded(&change.key));
        }
        if page.ownership.is_some() {
            // A router with an older map would not know the groups that the token is about to name.
            let newest = page.receipt.map_version.max(self.dispatch.table.view().map.version());
            let token = &mut self.output.frontier().token;
            token.map_version = token.map_version.max(newest);
        }
        if page.ownership.is_none() || !page.changes.is_empty() {
            self.send(Vec::new(), page.changes, page.time, &page.receipt).await;
        }
        page.ownership.map(|change| (page.reached.position, change))
    }

    /// Returns the changes after the cursor.
    pub(super) async fn poll(&self, wait: Duration) -> Result<WatchPage, RequestError> {
        let query = ChangesQuery {
            after: Some(self.position.cursor),
            selection: self.selection.clone(),
            max_bytes: WATCH_PAGE_BYTES,
            wait,
        };
        let answered = self.ask(ReadRequest::new(FRESH, Query::Changes(query))).await?;
        match answered.answer {
            Answer::Changes { changes, reached, time, ownership } => {
                Ok(WatchPage { changes, reached, ownership, time, receipt: answered.receipt })
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Retries a read until it succeeds, fails with a non-retryable error, or the group has been unavailable for
    /// `GROUP_TIMEOUT`.
    pub(super) async fn ask(&self, mut read: ReadRequest) -> Result<Answered, RequestError> {
        read.seen = (self.position.cursor != Cursor::default()).then_some(self.position.cursor.position);
        let began = Instant::now();
        let mut pause = PAUSE_MIN;
        loop {
            self.check_map(read.slots.as_deref())?;
            let started = Instant::now();
            let request = request(self.keyspace, self.group, read.clone(), started + ROUND);
            let reply = self.dispatch.run_uncounted(&request, started).await;
            let error = match reply.and_then(understood) {
                Ok(answered) => return Ok(answered),
                Err(error) => error,
            };
            self.check_map(read.slots.as_deref())?;
            let may_pass =
                matches!(error.action(), ErrorAction::Retry | ErrorAction::Redirect | ErrorAction::CheckOutcome);
            // A watch also waits for memory while its client does not read. That is no outage of the group.
            if !may_pass || (began.elapsed() >= GROUP_TIMEOUT && error != RequestError::Overloaded) {
                return Err(error);
            }
            tracing::debug!(group = %self.group, %error, "retrying a step of a watch");
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    /// Fails if the cluster map no longer has the keyspace or the group. Fails with `WrongGroup` if the map assigns one
    /// of `slots` to another group.
    fn check_map(&self, slots: Option<&SlotSet>) -> Result<(), RequestError> {
        let view = self.dispatch.table.view();
        let Some(keyspace) = view.map.keyspace(self.keyspace.id) else {
            let keyspace = self.keyspace.name.clone();
            return Err(RequestError::UnknownKeyspace { keyspace });
        };
        if view.map.is_removed(self.group) {
            let after = self.position.cursor.position;
            return Err(RequestError::Compacted {
                group: self.group,
                after,
                // The log reached at least one entry further: it released the last slots.
                kept_after: after.index.next(),
            });
        }
        if slots.is_some_and(|slots| !slots.is_subset(&keyspace.slots.set_of(self.group))) {
            let map_version = view.map.version();
            return Err(RequestError::WrongGroup { map_version });
        }
        Ok(())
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
            current_complete: false,
        };
        let permit = self.output.reserve().await;
        let token = &mut self.output.frontier().token;
        token.map_version = token.map_version.max(receipt.map_version);
        token.groups.insert(self.group, self.position.clone());
        permit.send(Ok(v1::WatchResponse { current_complete: self.output.is_current_complete(token), ..response }));
    }
}
