//! Watches: streams of the changes of a key, a prefix or a keyspace, merged from the groups' logs.
//!
//! **Guarantee.** From each group, the client receives every change exactly once and in log order, from where the watch
//! starts or resumes. This holds across failovers and across restarts of nodes, of this router and of the client. If
//! the router cannot keep this guarantee, the stream ends with an error that says so. This happens if the log was
//! compacted, or if an `async` failover lost entries that were already sent.
//!
//! **Protocol.** One task per group requests the changes after its cursor, one step at a time ([`follow`]). The task
//! sends the next request only after it has queued the previous response for the client. A slow client therefore delays
//! only its own watch and fills no buffers. Requests go to the primary first, because it has the newest changes, and to
//! another replica if the primary fails.
//!
//! A watch within one partition key follows only the owner of its slot.
//!
//! The watch token contains the whole state of a watch. The first message contains the positions of all groups. Each
//! later message contains the new position of one group.
//!
//! **Slot moves.** The changes of a key stay in order when its slot moves to another group. [`WatchFrontier`] decides
//! when the watch switches groups. The router then sends the whole token again.
//!
//! **Not implemented.**
//!
//! - Sharing a group's log between several watches of a router: each watch reads it separately.
//! - Tracing a watch beyond its opening.

mod current;
mod follow;
pub(crate) mod limiter;
mod start;

use crate::metrics::cause;
use crate::requests::RoutedRequest;
use crate::service::KvService;
use follow::{GroupWatcher, WatchOutput};
use fulcrum_api::budget::Account;
use fulcrum_api::routing::RequestKind;
use fulcrum_api::wire::{status, v1};
use fulcrum_cluster::Keyspace;
use fulcrum_types::{
    Feature, GroupId, Level, Operation, ReadRequest, RequestError, Selection, TraceContext, WatchFrontier, WatchToken,
};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use limiter::WatchedGroupsGuard;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// Maximum number of messages queued for a client. The per-group tasks block while the queue is full.
const AHEAD: usize = 4;
/// Maximum number of groups that hold a page of current values. Each needs more memory for its changes before it can
/// send the page, so the pages alone must not use up the memory of the call.
const PAGES_MAX: usize = 8;

/// Opens a watch. Determines the start position of each group, then follows the groups until the client disconnects,
/// `ends` is reached or an error occurs.
pub(crate) async fn open(
    service: &KvService,
    request: v1::WatchRequest,
    ends: Option<Instant>,
    asked_by: Option<TraceContext>,
) -> Result<ReceiverStream<Result<v1::WatchResponse, Status>>, RequestError> {
    let until = Instant::now() + service.default_deadline;
    let from = request.from.map(WatchToken::from);
    if from.is_some() && request.include_current {
        return Err(RequestError::Invalid { reason: "set either `from` or `include_current`, but not both".into() });
    }
    if let Some(token) = &from {
        service.catch_up(token.map_version, until).await?;
    }
    let keyspace = service.keyspace(&request.keyspace)?;
    if !keyspace.options.mode.is_ordered() {
        let (feature, mode) = (Feature::Watches, keyspace.options.mode);
        return Err(RequestError::NotInMode { feature, mode });
    }
    let selection = selection(request.keys);
    let owners = start::owners(&keyspace, &selection).len();
    let mut watched_groups = service.watches.admit(owners)?;
    let (keyspace, mut token) = match from {
        Some(token) => {
            let token = start::resumed(token, &service.dispatch.table.view().map, &keyspace, &selection)?;
            // The watch follows every group that its token names, even if the group does not exist.
            drop(watched_groups);
            watched_groups = service.watches.admit(owners.max(token.groups.len()))?;
            (keyspace, token)
        }
        None => {
            let new = start::NewWatch {
                service,
                name: &request.keyspace,
                selection: &selection,
                include_current: request.include_current,
                until,
                asked_by,
            };
            new.token().await?
        }
    };
    let slot = keyspace.slot_of_range(&selection.range()).filter(|_| token.groups.len() == 1);
    token.slot = slot;
    let (responses, stream) = mpsc::channel(AHEAD);
    let frontier = Mutex::new(WatchFrontier::new(token, slot));
    let watch = Watch {
        service: service.clone(),
        keyspace,
        selection,
        output: WatchOutput { responses, frontier, current_complete: AtomicBool::new(false) },
        pages: Semaphore::new(PAGES_MAX),
    };
    Account::current().spawn(watch.run(ends, watched_groups));
    Ok(ReceiverStream::new(stream))
}

fn selection(keys: Option<v1::watch_request::Keys>) -> Selection {
    use v1::watch_request::Keys;
    match keys {
        None => Selection::All,
        Some(Keys::Prefix(prefix)) if prefix.is_empty() => Selection::All,
        Some(Keys::Prefix(prefix)) => Selection::Prefix(prefix),
        Some(Keys::Key(key)) => Selection::Key(key),
    }
}

/// Creates a read for a watch. It goes to the primary first, whatever its level.
fn request(keyspace: &Arc<Keyspace>, group: GroupId, read: ReadRequest, until: Instant) -> RoutedRequest {
    RoutedRequest {
        keyspace: keyspace.clone(),
        group,
        operation: Operation::Read(read),
        kind: RequestKind::ReadAtPrimary(Level::Linearizable),
        name: "watch",
        until,
        passthrough: false,
        in_doubt: false,
        session: None,
    }
}

struct Watch {
    service: KvService,
    keyspace: Arc<Keyspace>,
    selection: Selection,
    output: WatchOutput,
    pages: Semaphore,
}

impl Watch {
    async fn run(self, ends: Option<Instant>, mut watched_groups: WatchedGroupsGuard) {
        let metrics = self.service.dispatch.metrics.clone();
        let name = self.keyspace.name.clone();
        let open = metrics.watch_begins(&name);
        let time_up = async {
            match ends {
                Some(ends) => tokio::time::sleep_until(ends).await,
                None => std::future::pending().await,
            }
        };
        let responses = &self.output.responses;
        let (cause, error) = tokio::select! {
            error = self.follow_all(&mut watched_groups) => (cause(&error), Some(error)),
            () = time_up => (cause(&RequestError::DeadlineExceeded), Some(RequestError::DeadlineExceeded)),
            () = responses.closed() => ("client", None),
            // The client resumes on another router from its last token.
            () = self.service.lifecycle.stopped() => ("stopped", None),
        };
        metrics.watch_ended(&name, &open, cause);
        if let Some(error) = error {
            tracing::debug!(keyspace = name, %error, "watch ended");
            // The client may have disconnected.
            let _ = responses.send(Err(status::error_to_status(&error))).await;
        }
    }

    /// Follows all groups until one of them fails, and returns the error.
    async fn follow_all(&self, watched_groups: &mut WatchedGroupsGuard) -> RequestError {
        let all = |frontier: &mut WatchFrontier| frontier.token.groups.keys().copied().collect();
        let mut starting = self.output.start(all).await;
        let mut followers = FuturesUnordered::new();
        loop {
            watched_groups.set(self.output.frontier().token.groups.len());
            followers.extend(starting.into_iter().map(|group| self.watcher(group).run()));
            starting = match followers.next().await {
                Some(Ok(groups)) => groups,
                Some(Err(error)) => return error,
                None => {
                    let reason = "the watch token lacks a group from which slots have moved; use a token from a watch \
                                  on the same keyspace and keys";
                    return RequestError::Invalid { reason: reason.into() };
                }
            };
        }
    }

    fn watcher(&self, group: GroupId) -> GroupWatcher<'_> {
        let position = self.output.frontier().token.groups.get(&group).cloned();
        GroupWatcher {
            dispatch: &self.service.dispatch,
            keyspace: &self.keyspace,
            selection: &self.selection,
            output: &self.output,
            pages: &self.pages,
            group,
            position: position.unwrap_or_default(),
        }
    }
}
