//! The reads of a watch or a subscription from one group.
//!
//! A poll requests the changes after a cursor. An empty response proves that nothing changed, with a staleness bound.
//! If a node is unreachable or cannot prove the bound, the router retries the poll on another replica. The poll fails
//! if no replica serves the group for [`WATCH_GROUP_TIMEOUT`].
//!
//! Replicas keep different parts of the history. A poll fails with `Compacted` once all of them have answered so, or
//! after it has waited [`WATCH_REPLICA_TIMEOUT`] for the others.

use super::proofs::{Intent, fresh_as_of};
use super::request;
use crate::dispatch::Dispatch;
use crate::replies::unexpected_answer;
use crate::timers::{WATCH_GROUP_TIMEOUT, WATCH_REPLICA_TIMEOUT, WATCH_ROUND_TIMEOUT, WATCH_STALENESS_MAX};
use backon::{BackoffBuilder, ExponentialBuilder};
use fulcrum_cluster::Keyspace;
use fulcrum_routing::ReplicaWait;
use fulcrum_types::{
    Answer, Answered, Change, ChangesQuery, ClusterVersion, Cursor, ErrorAction, GroupId, Index, Level, LogPosition,
    MapVersion, Mono, NodeId, Query, ReadRequest, Receipt, ReplicatedTime, RequestError, Selection, SlotSet, Split,
    TransactionId, Version,
};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The consistency level of a poll.
pub(super) const FRESH: Level = Level::Bounded(WATCH_STALENESS_MAX);
/// Size limit of the changes in one response.
pub(super) const WATCH_PAGE_BYTES: usize = 256 * 1024;
/// Largest size limit of a page of current values. Only a page with this limit can exceed it by a large row.
pub(super) const PAGE_BYTES_MAX: usize = 512 * 1024;
/// Limits of the pause between two rounds, which doubles.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// The transactions that the entries of a page have resolved, each with the version of its intents.
pub(super) type Resolved = Vec<(Version, TransactionId)>;

/// The changes after a cursor, and the new cursor.
#[derive(Debug)]
pub(super) struct WatchPage {
    pub(super) changes: Vec<Change>,
    pub(super) reached: Cursor,
    /// Set if the entry at `reached` has settled a split.
    pub(super) split: Option<Box<Split>>,
    pub(super) origin: Origin,
    /// The intents on selected keys. `None` if the page and these may lack other writes that the group has.
    pub(super) intents: Option<Vec<Intent>>,
}

impl WatchPage {
    /// Whether the replica had applied more entries than it could search or return.
    pub(super) fn is_behind(&self) -> bool {
        self.split.is_none() && self.origin.is_after(self.reached)
    }
}

/// What a watch needs of the receipt of a page.
#[derive(Clone, Copy, Debug)]
pub(super) struct Origin {
    pub(super) replica: NodeId,
    pub(super) applied: LogPosition,
    pub(super) map_version: MapVersion,
    /// Replicated time of the last entry searched.
    pub(super) time: ReplicatedTime,
    /// Replicated time at which the replica got the poll.
    pub(super) polled_at: ReplicatedTime,
    /// When the replica was up to date, on the router's clock.
    pub(super) fresh_as_of: Option<Mono>,
    /// The [proof](super::proofs) of a watch that has the whole page.
    pub(super) proven: Option<Mono>,
    pub(super) received: Instant,
}

impl Origin {
    pub(super) fn new(receipt: &Receipt, time: ReplicatedTime, polled_at: ReplicatedTime) -> Self {
        Self {
            replica: receipt.replica,
            applied: receipt.position(),
            map_version: receipt.map_version,
            time,
            polled_at,
            fresh_as_of: None,
            proven: None,
            received: Instant::now(),
        }
    }

    /// Whether the replica had applied entries after that of `cursor`.
    pub(super) fn is_after(&self, cursor: Cursor) -> bool {
        cursor.position.index < self.applied.index
    }

    /// Converts the time of an entry to the router's clock. The result is late by at most the duration of the poll.
    pub(super) fn instant_of(&self, time: ReplicatedTime) -> Instant {
        let age = Duration::from_millis(self.polled_at.0.saturating_sub(time.0));
        self.received.checked_sub(age).unwrap_or(self.received)
    }
}

/// Reads from a replica whose history contains `cursor`.
pub(super) struct GroupReader<'a> {
    pub(super) dispatch: &'a Dispatch,
    pub(super) keyspace: &'a Arc<Keyspace>,
    pub(super) group: GroupId,
    pub(super) cursor: Cursor,
}

impl GroupReader<'_> {
    /// Returns about `max_bytes` of the changes after the cursor.
    pub(super) async fn poll(
        &self,
        selection: Selection,
        max_bytes: usize,
        wait: Duration,
    ) -> Result<WatchPage, RequestError> {
        let query =
            ChangesQuery { after: Some(self.cursor), selection, max_bytes: max_bytes as u32, wait, through: None };
        Ok(self.read_changes(query).await?.0)
    }

    /// Like [`Self::poll`], with [`ChangesQuery::through`].
    pub(super) async fn poll_through(
        &self,
        selection: Selection,
        max_bytes: usize,
        last: Index,
    ) -> Result<(WatchPage, Resolved), RequestError> {
        let after = Some(self.cursor);
        let max_bytes = max_bytes as u32;
        self.read_changes(ChangesQuery { after, selection, max_bytes, wait: Duration::ZERO, through: Some(last) }).await
    }

    async fn read_changes(&self, query: ChangesQuery) -> Result<(WatchPage, Resolved), RequestError> {
        let (answered, sent) = self.ask_timed(ReadRequest::new(FRESH, Query::Changes(query))).await?;
        let Answer::Changes { changes, reached, time, polled_at, split, resolved, intents } = answered.answer else {
            return Err(unexpected_answer(&answered.answer));
        };
        let mut origin = Origin::new(&answered.receipt, time, polled_at);

        // Nodes of 0.2.0 name no intents. The replica's bound holds only at the end of its log.
        let is_upgraded = self.dispatch.table.view().map.cluster_version >= ClusterVersion::THIRD;
        let intents = intents.map(Vec::from);
        let intents = if is_upgraded { intents } else { intents.or(Some(Vec::new())) };
        let intents = intents.filter(|_| reached.part.is_none() && !origin.is_after(reached));
        origin.fresh_as_of = fresh_as_of(sent, &answered.receipt);
        origin.proven = origin.fresh_as_of.filter(|_| intents.as_ref().is_some_and(Vec::is_empty));
        Ok((WatchPage { changes, reached, split, origin, intents }, resolved.into()))
    }

    /// Retries a read until it succeeds, fails with a non-retryable error, or the group has been unavailable for
    /// `WATCH_GROUP_TIMEOUT`.
    pub(super) async fn ask(&self, read: ReadRequest) -> Result<Answered, RequestError> {
        Ok(self.ask_timed(read).await?.0)
    }

    /// Like [`Self::ask`]. Also returns a time before the router sent the request that has succeeded.
    async fn ask_timed(&self, mut read: ReadRequest) -> Result<(Answered, Mono), RequestError> {
        read.seen = (self.cursor != Cursor::default()).then_some(self.cursor.position);
        let began = Instant::now();
        let mut pauses =
            ExponentialBuilder::new().with_min_delay(PAUSE_MIN).with_max_delay(PAUSE_MAX).without_max_times().build();

        loop {
            self.check_map(read.slots.as_deref())?;
            let started = Instant::now();
            let mut request = request(self.keyspace, self.group, read.clone(), started + WATCH_ROUND_TIMEOUT);
            request.is_patient = true;
            if began.elapsed() < WATCH_REPLICA_TIMEOUT {
                request.replica_wait = ReplicaWait::UNTIL_DEADLINE;
            }
            let sent = self.dispatch.now();
            let reply = self.dispatch.run_uncounted(&request, started).await;
            let error = match reply {
                Ok(answered) => return Ok((*answered, sent)),
                Err(error) => error,
            };

            // A change of the map explains a failure better than the error does.
            self.check_map(read.slots.as_deref())?;
            let is_transient =
                matches!(error.action(), ErrorAction::Retry | ErrorAction::Redirect | ErrorAction::CheckOutcome);
            // A watch also waits for memory while its client does not read. That is no outage of the group.
            let has_timed_out = began.elapsed() >= WATCH_GROUP_TIMEOUT && error != RequestError::Overloaded;
            if !is_transient || has_timed_out {
                return Err(error);
            }

            tracing::debug!(group = %self.group, %error, "retrying a step of a watch");
            tokio::time::sleep(pauses.next().unwrap_or(PAUSE_MAX)).await;
        }
    }

    /// Fails if the cluster map no longer has the keyspace. Fails with `WrongGroup` if the map assigns one of `slots`
    /// to another group. A poll names no slots, so it waits if the map does not have a child yet.
    fn check_map(&self, slots: Option<&SlotSet>) -> Result<(), RequestError> {
        let view = self.dispatch.table.view();
        let Some(keyspace) = view.map.keyspace(self.keyspace.id) else {
            let keyspace = self.keyspace.name.clone();
            return Err(RequestError::UnknownKeyspace { keyspace });
        };

        if slots.is_some_and(|slots| !slots.is_subset(&keyspace.slots.set_of(self.group))) {
            let map_version = view.map.version();
            return Err(RequestError::WrongGroup { map_version });
        }
        Ok(())
    }
}
