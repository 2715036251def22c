//! The session of a mirror: its watch, whose messages become the rows of responses.

use super::token::{MirrorToken, is_same_prefix};
use crate::kv::watch::fan_out::FanOut;
use crate::kv::watch::output::QueuedMessage;
use crate::kv::watch::proofs::{GroupAge, GroupAges};
use crate::kv::watch::start::owners;
use crate::kv::watch::{Watch, Watches};
use crate::timers::MIRROR_SILENT_AFTER;
use fulcrum_api::wire::status::error_from_status;
use fulcrum_api::wire::v1::{self, change::Kind, scan_page::Row};
use fulcrum_cluster::Keyspace;
use fulcrum_server::listener::{Retirement, StreamEnd};
use fulcrum_server::pools::{Account, Charge};
use fulcrum_types::{GroupId, Mono, RequestError, TraceContext};
use prost::Message;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

/// A response is full with this many bytes of rows.
const RESPONSE_BYTES: usize = 1024 * 1024;
/// The memory of a session without its watch, and the memory for each of its groups.
const SESSION_BYTES: usize = 1024;
const GROUP_BYTES: usize = 256;

/// The rows of the next response.
#[derive(Default)]
pub(super) struct Rows {
    pub(super) rows: Vec<Row>,
    bytes: usize,
    /// The emptied messages hold the memory of the rows.
    #[allow(clippy::vec_box, reason = "the queue delivers boxes")]
    messages: Vec<Box<QueuedMessage>>,
}

impl Rows {
    pub(super) fn is_full(&self) -> bool {
        self.bytes >= RESPONSE_BYTES
    }

    fn push(&mut self, row: Row) {
        self.bytes += row.encoded_len();
        self.rows.push(row);
    }
}

/// The age of a mirror that has all rows so far.
pub(super) struct MirrorAge {
    pub(super) proven: Option<Mono>,
    pub(super) silent_groups: Vec<u64>,
}

/// What a router keeps between two calls of a mirror. Dropping it ends the watch.
pub(super) struct Session {
    watch: Arc<Watch>,
    messages: mpsc::Receiver<Box<QueuedMessage>>,
    /// Continues the watch after the messages that the session has taken.
    resume: v1::WatchRequest,
    opened: Mono,
    /// The groups that were silent before the session.
    were_silent: BTreeSet<u64>,
    /// Whether the client has had a proof since its load began, also from an earlier session.
    pub(super) has_proof: bool,
    /// The newest proof that this session has sent.
    pub(super) last_proof: Option<Mono>,
    /// The turn to load the prefix.
    pub(super) load_permit: Option<OwnedSemaphorePermit>,
    /// Pays for the watch. It belongs to the connection of the first call.
    account: Account,
    _memory: Charge,
    open: OpenMirror,
}

/// Counts a session in the metrics.
struct OpenMirror(prometheus::IntGauge);

impl Drop for OpenMirror {
    fn drop(&mut self) {
        self.0.dec();
    }
}

impl Session {
    /// Starts the watch of a token.
    pub(super) async fn open(
        watches: &Arc<Watches>,
        request: &v1::MirrorRequest,
        token: &MirrorToken,
        trace: Option<TraceContext>,
    ) -> Result<Self, RequestError> {
        let opened = watches.dispatch.now();
        let start = token.watch_request(request)?;
        let resume = v1::WatchRequest { include_current: false, ..start.clone() };

        // The session can outlive the connection, so it ignores its retirement.
        let ages = Some(GroupAges::default());
        let (watch, messages) = watches.start(start, None, Retirement::default(), trace, ages).await?;
        let groups = owners(&watch.keyspace, &watch.selection);
        let memory = Account::current().admit_watch(SESSION_BYTES + groups.len() * GROUP_BYTES)?;
        Ok(Self {
            open: OpenMirror(watches.dispatch.metrics.mirror_begins(&watch.keyspace.name)),
            watch,
            messages,
            resume,
            opened,
            were_silent: token.silent_groups().filter(|group| groups.contains(&GroupId(*group))).collect(),
            has_proof: token.has_proof,
            last_proof: None,
            load_permit: None,
            account: Account::current(),
            _memory: memory,
        })
    }

    pub(super) fn keyspace(&self) -> &Keyspace {
        &self.watch.keyspace
    }

    /// The number of sessions that the router has for this keyspace.
    pub(super) fn mirrors_of_keyspace(&self) -> u32 {
        u32::try_from(self.open.0.get()).unwrap_or(0)
    }

    /// The watch of an evicted connection would wait for memory forever.
    pub(super) fn serves(&self, request: &v1::MirrorRequest) -> bool {
        is_same_prefix(&self.resume, request) && !self.account.is_evicted()
    }

    /// Waits for the next message, and adds its rows. Cancelling the wait loses nothing.
    pub(super) async fn receive(&mut self, rows: &mut Rows) -> Result<(), RequestError> {
        let mut message = self.messages.recv().await.ok_or_else(|| StreamEnd::Stopped.error())?;
        let response = match &mut message.response {
            Ok(response) => std::mem::take(response),
            Err(status) => return Err(error_from_status(status)),
        };

        if response.start.is_some() {
            self.resume.from = response.start;
        } else if let Some(token) = &mut self.resume.from {
            token.groups.extend(response.position.map(|position| (response.group, position)));
            token.map_version = token.map_version.max(response.map_version);
        }

        if !response.current.is_empty() || !response.changes.is_empty() {
            rows.messages.push(message);
        }
        response.current.into_iter().chain(response.changes.into_iter().map(row_of)).for_each(|row| rows.push(row));
        Ok(())
    }

    /// Adds the queued messages to `rows`, and returns the age of a copy that has them all.
    pub(super) async fn prove(&mut self, rows: &mut Rows) -> Result<MirrorAge, RequestError> {
        // The age covers the messages that are queued now, so it must be taken before them.
        let mut age = self.age();
        let mut queued = self.messages.len();
        while queued > 0 && !rows.is_full() {
            self.receive(rows).await?;
            queued -= 1;
        }

        // The client relies on a load that has all writes from before its first call.
        let is_after_load = self.has_proof || age.proven >= Some(self.opened);
        age.proven = age.proven.filter(|_| queued == 0 && is_after_load);
        Ok(age)
    }

    /// Returns the oldest proof of the groups that the watch follows.
    fn age(&self) -> MirrorAge {
        let Watch { watches, output, memberships, mirror, .. } = &*self.watch;
        let ages = mirror.as_ref().expect("a session starts its watch with ages");
        let now = watches.dispatch.now();

        // Under this lock, no message is queued, and no group joins or leaves. The token lacks the idle groups.
        let token = output.token();
        let groups: BTreeSet<_> = token.groups.keys().copied().chain(memberships.groups()).collect();
        let mut proofs = Vec::with_capacity(groups.len());
        let mut silent_groups = Vec::new();
        for group in groups {
            let mut shared = memberships.with(group, FanOut::age_of).unwrap_or_default();
            if token.groups.contains_key(&group) {
                // The watch may have read changes that it has not queued yet.
                shared.proven = None;
            }
            let GroupAge { fresh_as_of, proven } = ages.advance(group, shared);
            proofs.push(proven);

            let heard = fresh_as_of.or_else(|| (!self.were_silent.contains(&group.0)).then_some(self.opened));
            if heard.is_none_or(|heard| now.since(heard) >= MIRROR_SILENT_AFTER) {
                silent_groups.push(group.0);
            }
        }
        MirrorAge { proven: proofs.into_iter().min().flatten(), silent_groups }
    }

    /// Returns the token after the messages that the session has taken. A new watch has no position before its first
    /// message, so that token starts another load.
    pub(super) fn token(&self, id: u64, silent_groups: &[u64]) -> MirrorToken {
        MirrorToken {
            session: id,
            watch: self.resume.from.as_ref().map(|_| self.resume.encode_to_vec().into()).unwrap_or_default(),
            has_proof: self.has_proof,
            silent_groups: MirrorToken::encode_groups(silent_groups),
        }
    }
}

fn row_of(change: v1::Change) -> Row {
    let value = match change.kind {
        Some(Kind::Put(value)) => Some(value),
        // Only a watch that ends at a snapshot reports renewals.
        Some(Kind::Deleted(_) | Kind::Expired(_) | Kind::Renewed(_)) | None => None,
    };
    Row { key: change.key, value, ..Row::default() }
}
