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
//! The watch token contains the whole state of a watch. The first message contains the positions of all groups. Each
//! later message contains the new position of one group.
//!
//! **Not implemented.**
//!
//! - Moving slots between groups: the watch will have to switch from the source group to the destination group.
//! - Sharing a group's log between several watches of a router: each watch reads it separately.
//! - Tracing a watch beyond its opening.

mod current;
mod follow;

use crate::dispatch::RoutedRequest;
use crate::metrics::{Metrics, cause};
use crate::service::{KvService, unexpected};
use bytes::Bytes;
use follow::{FRESH, GroupWatcher};
use fulcrum_common::Keyspace;
use fulcrum_common::routing::RequestKind;
use fulcrum_common::wire::{status, v1};
use fulcrum_types::{
    Answer, ChangesQuery, Cursor, GroupId, Level, Operation, Query, ReadRequest, RequestError, Selection, TraceContext,
    WatchPosition, WatchToken,
};
use futures::StreamExt;
use futures::future::try_join_all;
use futures::stream::FuturesUnordered;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// Maximum number of messages queued for a client. The per-group tasks block while the queue is full.
const AHEAD: usize = 4;

type ResponseSender = mpsc::Sender<Result<v1::WatchResponse, Status>>;

/// Limits the total number of groups followed by this router's watches.
#[derive(Clone)]
pub(crate) struct WatchLimiter {
    metrics: Arc<Metrics>,
    groups_max: u32,
}

impl WatchLimiter {
    pub(crate) fn new(metrics: Arc<Metrics>, groups_max: u32) -> Self {
        Self { metrics, groups_max }
    }

    fn admit(&self, groups: usize) -> Result<WatchedGroupsGuard, RequestError> {
        let groups = i64::try_from(groups).unwrap_or(i64::MAX);
        self.metrics.watched_groups.add(groups);
        let watched_groups = WatchedGroupsGuard {
            metrics: self.metrics.clone(),
            groups,
        };
        if self.metrics.watched_groups.get() > i64::from(self.groups_max) {
            return Err(RequestError::Overloaded);
        }
        Ok(watched_groups)
    }
}

/// Adds a watch's groups to the `watched_groups` gauge for as long as this guard lives.
struct WatchedGroupsGuard {
    metrics: Arc<Metrics>,
    groups: i64,
}

impl Drop for WatchedGroupsGuard {
    fn drop(&mut self) {
        self.metrics.watched_groups.sub(self.groups);
    }
}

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
        return Err(RequestError::Invalid {
            reason: "set either `from` or `include_current`, but not both".into(),
        });
    }
    if let Some(token) = &from {
        service.catch_up(token.map_version, until).await?;
    }
    let keyspace = service.keyspace(&request.keyspace)?;
    let selection = selection(request.keys);
    let groups = groups(service, &keyspace, &selection);
    let watched_groups = service.watches.admit(groups.len())?;
    let positions = match (from, request.include_current) {
        (Some(token), _) => positions_of(token, &groups)?,
        (None, true) => groups.iter().map(|group| (*group, to_load())).collect(),
        (None, false) => positions_now(service, &keyspace, &groups, until, asked_by).await?,
    };
    let (responses, stream) = mpsc::channel(AHEAD);
    let watch = Watch {
        service: service.clone(),
        keyspace,
        selection,
        positions,
        responses,
        _watched_groups: watched_groups,
    };
    tokio::spawn(watch.run(ends));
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

/// Returns the groups that can contain changes of the selection.
fn groups(service: &KvService, keyspace: &Keyspace, selection: &Selection) -> Vec<GroupId> {
    match selection {
        Selection::Key(key) => vec![keyspace.group_of(key)],
        Selection::All | Selection::Prefix(_) => {
            let view = service.dispatch.table.view();
            view.map.groups_of(keyspace.id).collect()
        }
    }
}

fn to_load() -> WatchPosition {
    WatchPosition {
        cursor: Cursor::default(),
        loading: Some(Bytes::new()),
    }
}

fn positions_of(mut token: WatchToken, groups: &[GroupId]) -> Result<BTreeMap<GroupId, WatchPosition>, RequestError> {
    let known = groups.iter().map(|group| match token.groups.remove(group) {
        Some(position) => Ok((*group, position)),
        None => Err(RequestError::Invalid {
            reason: format!(
                "the watch token has no position for group {group}; use a token from a watch on the same keyspace \
                 and keys"
            ),
        }),
    });
    known.collect()
}

/// Returns the current log position of each group. Except in `async` keyspaces, the position includes every write that
/// was acknowledged before this call.
async fn positions_now(
    service: &KvService,
    keyspace: &Arc<Keyspace>,
    groups: &[GroupId],
    until: Instant,
    asked_by: Option<TraceContext>,
) -> Result<BTreeMap<GroupId, WatchPosition>, RequestError> {
    let level = match keyspace.options.mode.may_lose_writes() {
        false => Level::Linearizable,
        true => FRESH,
    };
    let asked = groups.iter().map(|group| async move {
        let query = ChangesQuery {
            after: None,
            selection: Selection::All,
            max_bytes: 1,
            wait: Duration::ZERO,
        };
        let request = request(keyspace, *group, level, Query::Changes(query), until);
        let answered = service.dispatch.ask(request, asked_by).await?;
        match answered.answer {
            Answer::Changes { reached: cursor, .. } => Ok((*group, WatchPosition { cursor, loading: None })),
            other => Err(unexpected(&other)),
        }
    });
    Ok(try_join_all(asked).await?.into_iter().collect())
}

/// Creates a read for a watch. It goes to the primary first, whatever its level.
fn request(keyspace: &Arc<Keyspace>, group: GroupId, level: Level, query: Query, until: Instant) -> RoutedRequest {
    RoutedRequest {
        keyspace: keyspace.clone(),
        group,
        operation: Operation::Read(ReadRequest::new(level, query)),
        kind: RequestKind::ReadAtPrimary(Level::Linearizable),
        name: "watch",
        until,
        passthrough: false,
        in_doubt: false,
    }
}

struct Watch {
    service: KvService,
    keyspace: Arc<Keyspace>,
    selection: Selection,
    positions: BTreeMap<GroupId, WatchPosition>,
    responses: ResponseSender,
    _watched_groups: WatchedGroupsGuard,
}

impl Watch {
    async fn run(self, ends: Option<Instant>) {
        let metrics = self.service.dispatch.metrics.clone();
        let name = self.keyspace.name.clone();
        let open = metrics.watch_begins(&name);
        let time_up = async {
            match ends {
                Some(ends) => tokio::time::sleep_until(ends).await,
                None => std::future::pending().await,
            }
        };
        let responses = self.responses.clone();
        let (cause, error) = tokio::select! {
            error = self.follow_all() => (cause(&error), Some(error)),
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
    async fn follow_all(&self) -> RequestError {
        let start = WatchToken {
            map_version: self.service.dispatch.table.view().map.version(),
            groups: self.positions.clone(),
        };
        let first = v1::WatchResponse {
            start: Some(start.into()),
            ..v1::WatchResponse::default()
        };
        if self.responses.send(Ok(first)).await.is_err() {
            return std::future::pending().await;
        }
        let followers = self.positions.iter().map(|(group, position)| {
            let group_watcher = GroupWatcher {
                dispatch: self.service.dispatch.clone(),
                keyspace: self.keyspace.clone(),
                group: *group,
                selection: self.selection.clone(),
                position: position.clone(),
                responses: self.responses.clone(),
            };
            group_watcher.run()
        });
        let mut followers: FuturesUnordered<_> = followers.collect();
        match followers.next().await {
            Some(error) => error,
            None => RequestError::UnknownKeyspace {
                keyspace: self.keyspace.name.clone(),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::LogPosition;

    #[test]
    fn a_watch_token_needs_a_position_for_every_group() {
        let position = WatchPosition {
            cursor: Cursor::behind(LogPosition::new(1, 5)),
            loading: None,
        };
        let token = WatchToken {
            groups: [(GroupId(1), position.clone()), (GroupId(2), to_load())].into(),
            ..WatchToken::default()
        };
        let one = positions_of(token.clone(), &[GroupId(1)]).unwrap();
        assert_eq!(one, [(GroupId(1), position)].into());
        let refused = positions_of(token, &[GroupId(2), GroupId(3)]).unwrap_err();
        assert!(refused.to_string().contains("group g3"), "{refused}");
    }
}
