//! Watches: stream every change of the selected keys exactly once, in log order within each group.
//!
//! - A watch follows its keys across splits. The changes of each key stay in order.
//! - If a stream breaks, the client opens a new one at the same position. The caller notices only a pause.
//! - Every event advances the [token](WatchEvents::token). Another process, or this one after a restart, can resume
//!   from the token without missing or repeating a change.
//! - The stream ends with an error if it cannot be resumed. Examples: the log was compacted, or an `async` failover has
//!   lost changes that were already reported.

use crate::connection::routers::ChosenRouter;
use crate::connection::rpc;
use crate::dispatch::backoff;
use crate::dispatch::retry::{FinalError, Retries, RetryDecision, describe_failure};
use crate::features::snapshot::Snapshot;
use crate::handles::keyspace::Keyspace;
use crate::requests::scan::Row;
use crate::timers::{WATCH_QUIET_MAX, WATCH_STALL_TIMEOUT};
use crate::values::error::Error;
use bytes::Bytes;
use fulcrum_api::watch_token::WatchToken;
use fulcrum_api::wire::trace::into_metadata;
use fulcrum_api::wire::v1::watch_request::Keys;
use fulcrum_api::wire::{Malformed, v1};
use fulcrum_keys::IntoBytes;
use fulcrum_types::{AttemptError, Change, Cursor, GroupId, MapVersion, NodeId, ReplicatedTime, WatchPosition};
use futures::stream::{self, BoxStream, Stream};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Request, Streaming};

/// An event of a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEvent {
    /// A current value. Reported only if the watch was opened with [`Watch::with_current`].
    Current {
        /// The group that holds the key.
        group: GroupId,
        /// The key and its value.
        row: Row,
    },
    /// All current values have been reported. A watch with [`Watch::with_current`] reports this once, even if it has
    /// found no value. A watch that resumes from an earlier token than this event reports it too.
    CurrentComplete,
    /// A change of a key.
    Change {
        /// The group that reported the change.
        group: GroupId,
        /// The key and what happened to it.
        change: Change,
    },
    /// The watch has reported all changes up to this position. This event is sent even if there were no changes.
    /// Store the token here too, or that of quiet keys becomes older than the history.
    Progress(WatchProgress),
}

/// The position of a watch in one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchProgress {
    /// The group.
    pub group: GroupId,
    /// The position up to which everything was reported.
    pub position: WatchPosition,
    /// Replicated time of the last processed log entry. 0 if unknown.
    pub time: ReplicatedTime,
    /// Upper bound for the lag behind the group, if the replica can prove one.
    pub staleness: Option<Duration>,
    /// The replica that reported the progress.
    pub replica: NodeId,
}

/// A watch of a keyspace. Narrow it to certain keys, then [open](Watch::events) it.
///
/// ```no_run
/// use fulcrum_client::{Client, WatchEvent};
/// use futures::TryStreamExt;
///
/// # async fn example(client: Client) -> Result<(), fulcrum_client::Error> {
/// let mut events = client.keyspace("orders").watch().prefix("order:").events();
/// while let Some(event) = events.try_next().await? {
///     if let WatchEvent::Change { change, .. } = event {
///         println!("{:?}: {:?}", change.key, change.kind);
///     }
///     // Store the token to resume after this event, even in another process.
///     let token = events.token();
/// }
/// # Ok(()) }
/// ```
#[derive(Clone)]
#[must_use = "call `events` to open the watch"]
pub struct Watch {
    keyspace: Keyspace,
    keys: Option<Keys>,
    start: Start,
    /// The token of the snapshot at which the watch ends, or nothing.
    end: Bytes,
    includes_renewals: bool,
    stall_timeout: Duration,
}

/// Where a watch starts.
#[derive(Clone)]
enum Start {
    Now,
    /// With the current values after this key. The empty key precedes all others.
    CurrentValues(Bytes),
    Token(WatchToken),
    Snapshot(Bytes),
}

impl Keyspace {
    /// Streams all changes from now on. See [`Watch`].
    ///
    /// # Errors
    /// See [`Watch::events`].
    pub fn watch(&self) -> Watch {
        Watch::new(self.clone())
    }
}

impl Watch {
    fn new(keyspace: Keyspace) -> Self {
        Self {
            keyspace,
            keys: None,
            start: Start::Now,
            end: Bytes::new(),
            includes_renewals: false,
            stall_timeout: WATCH_STALL_TIMEOUT,
        }
    }

    /// Watches only this key.
    pub fn key(mut self, key: impl IntoBytes) -> Self {
        self.keys = Some(Keys::Key(key.into_bytes()));
        self
    }

    /// Watches only keys with this prefix. With a whole partition key in it, the watch needs only one group.
    pub fn prefix(mut self, prefix: impl IntoBytes) -> Self {
        self.keys = Some(Keys::Prefix(prefix.into_bytes()));
        self
    }

    /// Resumes with the token of an earlier watch of the same keys.
    pub fn from(mut self, token: WatchToken) -> Self {
        self.start = Start::Token(token);
        self
    }

    /// Reports exactly the changes that a snapshot lacks. The watch must open within 60 s after the snapshot's end,
    /// unless that [keeps the history](crate::Client::snapshot_with_history).
    pub fn after(self, snapshot: &Snapshot) -> Self {
        self.after_token(snapshot.token().clone())
    }

    /// Like [`Watch::after`], with the token of a snapshot or of a [`Cut`](crate::Cut).
    pub fn after_token(mut self, snapshot: Bytes) -> Self {
        self.start = Start::Snapshot(snapshot);
        self
    }

    /// Ends the watch after the changes that a snapshot contains. Its token then continues after that snapshot. The
    /// watch must start [after](Watch::after) an earlier snapshot, or [from](Watch::from) an earlier token.
    pub fn until(self, snapshot: &Snapshot) -> Self {
        self.until_token(snapshot.token().clone())
    }

    /// Like [`Watch::until`], with the token of a snapshot or of a [`Cut`](crate::Cut).
    pub fn until_token(mut self, snapshot: Bytes) -> Self {
        self.end = snapshot;
        self
    }

    /// Also reports renewals. Only a watch that ends at a snapshot can do that.
    pub fn with_renewals(mut self) -> Self {
        self.includes_renewals = true;
        self
    }

    /// Reports all current values first, then their changes.
    pub fn with_current(self) -> Self {
        self.with_current_after(Bytes::new())
    }

    pub(crate) fn with_current_after(mut self, key: Bytes) -> Self {
        self.start = Start::CurrentValues(key);
        self
    }

    /// Sets how long a broken watch keeps retrying, counted from the last message from a server. Default: 60 s.
    pub fn stall_timeout(mut self, stall_timeout: Duration) -> Self {
        self.stall_timeout = stall_timeout;
        self
    }

    /// Returns the events. The watch is opened when the stream is first polled.
    ///
    /// # Errors
    /// The stream ends with [`Error::Request`] if it would miss changes (`COMPACTED`), or if its position belongs to
    /// another history (`HISTORY_LOST`). Start a new watch [with the current values](Watch::with_current) then. It ends
    /// with [`Error::Unreachable`] after the [stall timeout](Watch::stall_timeout).
    #[must_use]
    pub fn events(self) -> WatchEvents {
        let token = if let Start::Token(token) = &self.start { Some(token.clone()) } else { None };
        let is_loading =
            token.as_ref().map_or(matches!(self.start, Start::CurrentValues(_)), |token| token.is_loading());
        let token = Arc::new(Mutex::new(token));
        let active = ActiveWatch {
            last_contact: Instant::now(),
            token: token.clone(),
            is_loading,
            watch: self,
            stream: None,
            last_progress: None,
            router: None,
            has_ended: false,
            retries: Retries::for_read(),
        };

        let messages = stream::try_unfold(active, |mut active| async move {
            if active.has_ended {
                return Ok(None);
            }
            let events = active.next().await?;
            Ok(Some((events, active)))
        });
        WatchEvents { messages: Box::pin(messages), ready: VecDeque::new(), token }
    }

    /// The request that opens a stream. After a break, the token says which current values are still missing.
    fn request(&self, token: Option<WatchToken>) -> v1::WatchRequest {
        v1::WatchRequest {
            keyspace: self.keyspace.name.clone(),
            keys: self.keys.clone(),
            include_current: matches!(self.start, Start::CurrentValues(_)) && token.is_none(),
            current_after: match &self.start {
                Start::CurrentValues(key) if token.is_none() => key.clone(),
                _ => Bytes::new(),
            },
            after_snapshot: match &self.start {
                Start::Snapshot(snapshot) if token.is_none() => snapshot.clone(),
                _ => Bytes::new(),
            },
            from: token.map(Into::into),
            until_snapshot: self.end.clone(),
            include_renewals: self.includes_renewals,
        }
    }
}

/// The event stream of a watch. It ends with an error, or [at a snapshot](Watch::until).
pub struct WatchEvents {
    /// The events of each message. It resumes from the token, so it may be polled only while `ready` is empty.
    messages: BoxStream<'static, Result<Vec<PendingEvent>, Error>>,
    ready: VecDeque<PendingEvent>,
    token: Arc<Mutex<Option<WatchToken>>>,
}

impl WatchEvents {
    /// Returns the token to resume after the events received so far. `None` before the watch has started. While
    /// [`WatchEvent::Current`] events arrive, the token points to the start of the current page, so a resumed watch
    /// repeats that page. It also reports the deletes and expiries of its keys.
    #[must_use]
    pub fn token(&self) -> Option<WatchToken> {
        self.token.lock().clone()
    }

    /// Advances the token past an event.
    fn deliver(&self, pending: PendingEvent) -> WatchEvent {
        if let Some((group, position)) = pending.advances_to
            && let Some(token) = self.token.lock().as_mut()
        {
            token.groups.insert(group, position);
        }
        pending.event
    }
}

impl Stream for WatchEvents {
    type Item = Result<WatchEvent, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(pending) = self.ready.pop_front() {
                return Poll::Ready(Some(Ok(self.deliver(pending))));
            }
            match ready!(self.messages.as_mut().poll_next(context)?) {
                Some(events) => self.ready = events.into(),
                None => return Poll::Ready(None),
            }
        }
    }
}

/// An event that has arrived, but that the caller has not received yet.
struct PendingEvent {
    event: WatchEvent,
    /// The position that the token gets for a group when the caller receives the event.
    advances_to: Option<(GroupId, WatchPosition)>,
}

/// A running watch. It shares its token with [`WatchEvents`].
struct ActiveWatch {
    watch: Watch,
    token: Arc<Mutex<Option<WatchToken>>>,
    stream: Option<Streaming<v1::WatchResponse>>,
    /// The router of the last stream.
    router: Option<ChosenRouter>,
    retries: Retries,
    /// When the last message arrived from a server, or the caller began to wait.
    last_contact: Instant,
    /// Whether [`WatchEvent::CurrentComplete`] is still to come.
    is_loading: bool,
    has_ended: bool,
    /// The progress in the previous message of this stream.
    last_progress: Option<WatchProgress>,
}

impl ActiveWatch {
    /// Returns the events of the next message. Reconnects until one arrives.
    async fn next(&mut self) -> Result<Vec<PendingEvent>, Error> {
        // The time in which the caller did not read is no stall.
        self.last_contact = Instant::now();
        loop {
            let was_open = self.stream.is_some();
            match self.read().await {
                Ok(response) => {
                    self.retries.reset();
                    self.has_ended = response.ended;
                    return self.events_of(response);
                }
                Err(failure) => self.recover(failure, was_open).await?,
            }
        }
    }

    /// Reads the next message. Opens a stream first if there is none.
    async fn read(&mut self) -> Result<v1::WatchResponse, AttemptError> {
        // The watch follows its client back to the first router.
        let is_elsewhere = self.router.is_some_and(|router| router.index() != 0);
        if is_elsewhere && self.watch.keyspace.client.inner.routers.choose().index() == 0 {
            self.stream = None;
            self.last_progress = None;
        }

        let mut messages = match self.stream.take() {
            Some(messages) => messages,
            None => self.open().await?,
        };

        let too_quiet =
            |_| AttemptError::Lost(format!("no message from the router for {} s", WATCH_QUIET_MAX.as_secs()));
        let message = tokio::time::timeout(WATCH_QUIET_MAX, messages.message()).await.map_err(too_quiet)?;
        let response = message.map_err(|status| rpc::stream_failure(&status))?;
        self.stream = Some(messages);
        response.ok_or_else(|| AttemptError::Lost("the router ended the watch".into()))
    }

    /// Opens a stream at the position of the token.
    async fn open(&mut self) -> Result<Streaming<v1::WatchResponse>, AttemptError> {
        let inner = &self.watch.keyspace.client.inner;
        // The trace span covers only the request that opens the watch, because a watch can last indefinitely.
        let mut span = inner.start_span("fulcrum.v1.Kv/Watch");
        let mut request = Request::new(self.watch.request(self.token.lock().clone()));
        into_metadata(span.context(), request.metadata_mut());

        let router = inner.routers.choose();
        self.router = Some(router);
        let mut client = rpc::kv(inner.routers.transport(router));
        let deadline = inner.config.default_deadline();
        let failure = match tokio::time::timeout(deadline, client.watch(request)).await {
            Ok(Ok(response)) => {
                span.end(None);
                return Ok(response.into_inner());
            }
            Ok(Err(status)) => rpc::call_failure(&status),
            Err(_) => AttemptError::Lost("no response before the deadline".into()),
        };

        // End the span with the failure. The caller decides whether to try again.
        span.event(|| describe_failure(&failure).into());
        let final_error = match &failure {
            AttemptError::Rejected(error) => FinalError::Rejected(error.clone()),
            AttemptError::NotSent(reason) | AttemptError::Lost(reason) => FinalError::Unreachable(reason.clone()),
        };
        final_error.end_span(span);
        Err(failure)
    }

    /// Converts a message to events. A message with a whole token replaces the current token instead.
    fn events_of(&mut self, mut response: v1::WatchResponse) -> Result<Vec<PendingEvent>, Error> {
        // The caller learns only once that the current values are complete.
        response.current_complete &= self.is_loading;
        if response.current_complete {
            self.is_loading = false;
        }

        // This is the first message, or a split may have added a group to the token.
        if let Some(start) = response.start {
            *self.token.lock() = Some(start.into());
            // A busy router reports most groups only in this way. The caller needs an event to store the token at.
            let progress = self.last_progress.take().map(|last| WatchProgress { staleness: None, ..last });
            let complete = response.current_complete.then_some(WatchEvent::CurrentComplete);
            let events = complete.into_iter().chain(progress.map(WatchEvent::Progress));
            return Ok(events.map(|event| PendingEvent { event, advances_to: None }).collect());
        }

        if let Some(token) = self.token.lock().as_mut() {
            token.map_version = token.map_version.max(MapVersion(response.map_version));
        }
        let events = events_from_wire(response)?;
        if let Some(PendingEvent { event: WatchEvent::Progress(progress), .. }) = events.last() {
            self.last_progress = Some(progress.clone());
        }
        Ok(events)
    }

    /// Drops the broken stream, and pauses before the next attempt. Fails if there must be none.
    async fn recover(&mut self, failure: AttemptError, was_open: bool) -> Result<(), Error> {
        self.stream = None;
        self.last_progress = None;
        if let Some(router) = self.router {
            self.watch.keyspace.client.inner.observe_failure(router, &failure, Instant::now() + WATCH_QUIET_MAX);
        }

        if let RetryDecision::Fail(final_error) = self.retries.record_failure(failure) {
            return Err(final_error.into());
        }

        // A stream that was open always gets another attempt, because this process may have been suspended.
        let pause = backoff::pause_after(self.retries.failures());
        if !was_open && self.last_contact.elapsed() + pause >= self.watch.stall_timeout {
            return Err(self.retries.last_error().into());
        }
        tokio::time::sleep(pause).await;
        Ok(())
    }
}

impl WatchEvent {
    /// The group of the event. [`WatchEvent::CurrentComplete`] has none.
    #[must_use]
    pub fn group(&self) -> Option<GroupId> {
        match self {
            WatchEvent::Current { group, .. } | WatchEvent::Change { group, .. } => Some(*group),
            WatchEvent::Progress(progress) => Some(progress.group),
            WatchEvent::CurrentComplete => None,
        }
    }
}

/// Converts the message of one group to events.
fn events_from_wire(response: v1::WatchResponse) -> Result<Vec<PendingEvent>, Malformed> {
    let group = GroupId(response.group);
    let position = response.position.ok_or_else(|| Malformed::missing("watch.position"))?;
    let position: WatchPosition = position.into();
    let has_current_values = !response.current.is_empty();
    let mut events = Vec::with_capacity(response.current.len() + response.changes.len() + 1);

    for row in response.current {
        let row = Row::from_wire(row.key, row.value)?;
        events.push(PendingEvent { event: WatchEvent::Current { group, row }, advances_to: None });
    }

    for change in response.changes {
        let change = Change::try_from(change)?;
        // If the message contains current values, its changes must not advance the watch position. Only the final
        // progress event advances it, after the whole page is delivered.
        let advances_to = if has_current_values { None } else { Some((group, position_after(&change, &position))) };
        events.push(PendingEvent { event: WatchEvent::Change { group, change }, advances_to });
    }

    // The token records the end of the current values only when the caller receives this event. A resumed watch
    // therefore neither misses nor repeats the event.
    if response.current_complete {
        events.push(PendingEvent { event: WatchEvent::CurrentComplete, advances_to: Some((group, position.clone())) });
    }

    let progress = WatchProgress {
        group,
        position: position.clone(),
        time: ReplicatedTime(response.time_ms),
        staleness: response.staleness_us.map(Duration::from_micros),
        replica: NodeId(response.replica),
    };
    events.push(PendingEvent { event: WatchEvent::Progress(progress), advances_to: Some((group, position)) });
    Ok(events)
}

/// Returns the position directly after a change, which can be in the middle of its log entry.
fn position_after(change: &Change, position: &WatchPosition) -> WatchPosition {
    WatchPosition {
        cursor: Cursor { position: change.position, part: Some(change.ordinal + 1) },
        loading: position.loading.clone(),
    }
}
