//! Watches: streams of the changes of a key, a prefix or a keyspace, merged from the groups' logs.
//!
//! **Guarantee.** From each group, the client receives every change exactly once and in log order, from where the watch
//! starts or resumes. This holds across failovers and across restarts of nodes, of this router and of the client. If
//! the router cannot keep this guarantee, the stream ends with an error that says so. This happens if the log was
//! compacted, or if an `async` failover lost entries that were already sent.
//!
//! **Protocol.** A watch is a cursor in the log of each group. It takes the changes after its cursor from the router's
//! [`subscription`] to the group, and only after it has queued the previous ones for the client. If the subscription no
//! longer has them, the watch polls the group itself ([`task`]). A slow client therefore delays only its own watch and
//! fills no buffers. Polls go to the primary first, and to another replica if the primary fails.
//!
//! A watch within one partition key follows only the owner of its slot.
//!
//! The watch token contains the whole state of a watch. The first message contains the positions of all groups. Each
//! later message contains the new position of one group.
//!
//! **Splits.** A watch follows a child only after it has passed the split in the parent's log, so the changes of each
//! key stay in order. The router then sends the whole token again.
//!
//! A watch that ends at a snapshot needs no subscription ([`bounded`]). A watch with current values reports them as
//! complete only when its client has [`whole`] transactions.

mod bounded;
mod current;
mod fan_out;
mod follow;
mod limiter;
mod members;
mod memory;
mod mirror;
mod output;
mod poll;
mod progress;
mod proofs;
mod start;
mod steps;
mod subscription;
mod task;
mod whole;

pub(super) use mirror::Mirrors;

use crate::cuts::Snapshots;
use crate::dispatch::{Dispatch, RoutedRequest, validate_bound};
use crate::metrics::WatchLag;
use crate::timers::WATCH_GROUP_TIMEOUT;
use bounded::WatchEnd;
use fulcrum_api::wire::v1;
use fulcrum_cluster::Keyspace;
use fulcrum_cluster::key::{LimitError, validate_key};
use fulcrum_routing::{RequestKind, RequestPurpose};
use fulcrum_server::listener::{Retirement, StreamEnd};
use fulcrum_server::metrics::cause;
use fulcrum_server::pools::{Account, Charge};
use fulcrum_types::{Change, Feature, GroupId, Level, Operation, ReadRequest, RequestError, Selection, TraceContext};
use futures::{Stream, StreamExt};
use limiter::StepLimiter;
use memory::WatchMemory;
use output::{QueuedMessage, WatchOutput};
use proofs::GroupAges;
use std::sync::Arc;
use std::time::Duration;
use subscription::{Memberships, Subscriptions};
use task::WatchTask;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use whole::PassedTransactions;

/// Maximum number of messages queued for a client. The watch blocks while the queue is full.
const MESSAGES_AHEAD: usize = 4;
/// A new watch needs one permit of [`Watches::openings`] for so many groups.
const GROUPS_PER_PERMIT: usize = 16;

/// What the watches of a router share.
pub(super) struct Watches {
    dispatch: Arc<Dispatch>,
    snapshots: Arc<Snapshots>,
    /// Time limit for finding the start of a watch.
    default_deadline: Duration,
    subscriptions: Arc<Subscriptions>,
    starts: start::SharedStarts,
    /// Determines how often watches report their progress.
    watched_groups: progress::WatchedGroups,
    /// Limits the new watches whose groups are not idle yet, and therefore need more memory.
    openings: StepLimiter,
    /// Limits the reads that watches send themselves.
    reads: StepLimiter,
    /// Limits the watches that wait in the pool of responses, which searches its waiters in linear time.
    reservations: StepLimiter,
}

impl Watches {
    pub(super) fn new(dispatch: Arc<Dispatch>, snapshots: Arc<Snapshots>, default_deadline: Duration) -> Arc<Self> {
        Arc::new(Self {
            dispatch,
            snapshots,
            default_deadline,
            subscriptions: Arc::default(),
            starts: start::SharedStarts::default(),
            watched_groups: progress::WatchedGroups::default(),
            openings: StepLimiter::default(),
            reads: StepLimiter::default(),
            reservations: StepLimiter::default(),
        })
    }

    /// Opens a watch. Determines the start position of each group, then follows the groups until the client
    /// disconnects, `ends_at` is reached or an error occurs.
    pub(super) async fn open(
        self: &Arc<Self>,
        request: v1::WatchRequest,
        ends_at: Option<Instant>,
        retirement: Retirement,
        trace: Option<TraceContext>,
    ) -> Result<impl Stream<Item = Result<v1::WatchResponse, Status>> + use<>, RequestError> {
        let (_, messages) = self.start(request, ends_at, retirement, trace, None).await?;
        Ok(ReceiverStream::new(messages).map(|message| message.response))
    }

    /// Like [`Self::open`], but returns the watch and its queue.
    async fn start(
        self: &Arc<Self>,
        mut request: v1::WatchRequest,
        ends_at: Option<Instant>,
        retirement: Retirement,
        trace: Option<TraceContext>,
        mirror: Option<GroupAges>,
    ) -> Result<(Arc<Watch>, mpsc::Receiver<Box<QueuedMessage>>), RequestError> {
        let until = Instant::now() + self.default_deadline;
        let from = start::requested_token(&self.dispatch, &mut request, until).await?;

        let end = bounded::requested_snapshot(&self.dispatch, &request, from.is_some(), until).await?;
        let keyspace = keyspace_with_log(&self.dispatch, &request.keyspace)?;
        let selection = decode_selection(request.keys)?;
        let is_resumed = from.is_some();

        // A resumed watch holds a position in every group from the start.
        let group_count = start::owners(&keyspace, &selection).len();
        let active = if is_resumed { group_count } else { 0 };
        let included = from.as_ref().map_or(0, |token| token.included.len()) * memory::INCLUDED_TRANSACTION_BYTES;
        let end_bytes = end.as_ref().map_or(0, |end| bounded::memory_for(end, group_count));
        let memory = Account::current().admit_watch(memory::memory_for(group_count, active) + included + end_bytes)?;

        // Find the position at which the watch starts in each group.
        let mut opening = None;
        let mut token = match from {
            Some(token) => start::resumed(token, &self.dispatch.table.view().map, &keyspace, &selection)?,
            None => {
                let new = start::NewWatch {
                    watches: self,
                    keyspace: &keyspace,
                    selection: &selection,
                    current_after: request.include_current.then(|| request.current_after.to_vec().into()),
                    trace,
                };
                let token = async {
                    opening = self.openings.begin(keyspace.id, group_count / GROUPS_PER_PERMIT).await;
                    Box::pin(new.token(group_count)).await
                };
                tokio::time::timeout(WATCH_GROUP_TIMEOUT, token).await.map_err(|_| RequestError::Overloaded)??
            }
        };
        // The token of a watch within one partition key names its slot, so that the watch follows only that slot.
        token.slot = keyspace.slot_of_range(&selection.range());
        let end = end.map(|end| WatchEnd::new(end, &token, &keyspace, &selection, request.include_renewals));

        let (responses, stream) = mpsc::channel(MESSAGES_AHEAD);
        let watch = Watch {
            watches: self.clone(),
            lag: self.dispatch.metrics.new_watch_lag(&keyspace),
            keyspace,
            memberships: Memberships::new(&selection, group_count, mirror.is_some()),
            mirror,
            selection,
            is_resumed,
            passed: PassedTransactions::new(&token, is_resumed),
            retirement,
            end: end.transpose()?.map(Box::new),
            output: WatchOutput::new(responses, token),
        };
        let watch = Arc::new(watch);
        Account::current().spawn(watch.clone().run(ends_at, memory, opening));
        Ok((watch, stream))
    }
}

/// Returns the keyspace if its groups have logs that a watch can follow.
fn keyspace_with_log(dispatch: &Dispatch, name: &str) -> Result<Arc<Keyspace>, RequestError> {
    let keyspace = dispatch.keyspace(name)?;
    if !keyspace.options.mode.is_ordered() {
        return Err(RequestError::NotInMode { feature: Feature::Watches, mode: keyspace.options.mode });
    }
    Ok(keyspace)
}

fn decode_selection(keys: Option<v1::watch_request::Keys>) -> Result<Selection, LimitError> {
    use v1::watch_request::Keys;
    match keys {
        None => Ok(Selection::All),
        Some(Keys::Prefix(prefix)) if prefix.is_empty() => Ok(Selection::All),
        // A slice would keep the buffer of the request in memory.
        Some(Keys::Prefix(prefix)) => validate_bound(&prefix).map(|()| Selection::Prefix(prefix.to_vec().into())),
        Some(Keys::Key(key)) => validate_key(&key).map(|()| Selection::Key(key.to_vec().into())),
    }
}

/// Estimates the memory of a change, in bytes.
fn memory_of(change: &Change) -> usize {
    2 * size_of::<Change>() + change.bytes()
}

/// Creates a read for a watch. It goes to the primary first, whatever its level.
fn request(keyspace: &Arc<Keyspace>, group: GroupId, read: ReadRequest, until: Instant) -> RoutedRequest {
    let kind = RequestKind::ReadAtPrimary(Level::Linearizable);
    RoutedRequest::new(RequestPurpose::Watch, kind, keyspace.clone(), group, Operation::Read(read), until)
}

/// After `Reconnect`, a client with a list of routers would resume at this one, and might stay silent.
fn retirement_error(dispatch: &Dispatch) -> RequestError {
    if !dispatch.backends.contact().is_cut_off() {
        return RequestError::Reconnect;
    }
    RequestError::Unreachable { reason: "no shard-node responds; resume the watch at another router".to_owned() }
}

/// What the task of one watch shares with its steps.
struct Watch {
    watches: Arc<Watches>,
    keyspace: Arc<Keyspace>,
    selection: Selection,
    /// Whether the watch continues from a token. Its client can then hold current values that the token does not show.
    is_resumed: bool,
    passed: PassedTransactions,
    retirement: Retirement,
    end: Option<Box<WatchEnd>>,
    memberships: Memberships,
    /// Set if the watch serves a [`mirror`].
    mirror: Option<GroupAges>,
    output: WatchOutput,
    lag: Arc<WatchLag>,
}

impl Watch {
    /// Runs the watch to its end, and reports the cause to the metrics and to the client.
    async fn run(self: Arc<Self>, ends_at: Option<Instant>, memory: Charge, opening: Option<oneshot::Sender<()>>) {
        let dispatch = self.watches.dispatch.clone();
        let metrics = &dispatch.metrics;
        let name = self.keyspace.name.clone();
        let open = metrics.watch_begins(&name);

        // The watch ends with an error, at its deadline, with its connection, or when the client leaves.
        let time_up = async {
            match ends_at {
                Some(ends_at) => tokio::time::sleep_until(ends_at).await,
                None => std::future::pending().await,
            }
        };
        let responses = self.output.sender();
        // The future owns the memory, because a client that does not read can delay the error without limit.
        let follow = async move {
            match &self.end {
                Some(end) => Box::pin(end.follow(&self)).await,
                None => WatchTask::new(self.clone(), WatchMemory::new(self, memory, opening)).follow().await.map(Some),
            }
        };
        let (cause, error) = tokio::select! {
            result = follow => match result {
                Ok(None) => ("complete", None),
                Ok(Some(StreamEnd::Stopped)) => ("stopped", None),
                Ok(Some(StreamEnd::Retired)) => ("retired", Some(retirement_error(&dispatch))),
                Err(error) => (cause(&error), Some(error)),
            },
            () = time_up => (cause(&RequestError::DeadlineExceeded), Some(RequestError::DeadlineExceeded)),
            () = responses.closed() => ("client", None),
        };

        metrics.watch_ended(&name, &open, cause);
        if let Some(error) = error {
            tracing::debug!(keyspace = name, %error, "watch ended");
            // The client may have disconnected.
            let _ = responses.send(QueuedMessage::error(&error)).await;
        }
    }
}
