//! `Kv.AwaitLock`: wakes the clients that wait for a lock, one at a time. [`calls`] has the other calls for locks.
//!
//! The queue only orders the wake-ups. The client's `WriteLock` acquires the lock, so a second wake-up costs one failed
//! write and nothing else.
//!
//! **Two levels.** The clients of one router wait in its memory, in the order of their arrival. Only the first of them
//! has an *entry* in the group: a [reserved key](locks) with a time to live. The versions of the entries order the
//! routers. A router always uses the same key for a lock, so a busy lock leaves only one tombstone per router.
//!
//! **Protocol.** A router watches the entry before its own. If there is none, it watches the lock. Each watch starts at
//! the log position of the preceding read, so it misses no change. When the lock is free, the client gets its *turn*.
//! The turn ends when the client closes the stream, or after [`LOCK_TURN`]. The router then deletes the entry.
//!
//! A client needs no entry if the lock is free and no other client waits. [`group_waits`] watches the keys, and renews
//! the entries meanwhile.

mod calls;
mod entries;
mod group_waits;
mod queues;

pub(super) use calls::{decode_write, get, list, route_write};

use crate::dispatch::{Dispatch, RoutedRequest};
use crate::replies::unexpected_answer;
use crate::timers::LOCK_TURN;
use bytes::Bytes;
use entries::{EntryWriter, QueueEntry};
use fulcrum_advice::UsedFeature;
use fulcrum_api::wire::{status, v1};
use fulcrum_cluster::Keyspace;
use fulcrum_cluster::key::validate_key;
use fulcrum_cluster::locks::{self, ENTRY_TTL};
use fulcrum_routing::{RequestKind, RequestPurpose};
use fulcrum_server::lifecycle::Lifecycle;
use fulcrum_server::pools::{Account, Charge, Pool};
use fulcrum_types::{
    Answer, Cursor, Feature, GroupId, KeyRange, Level, Mutation, Operation, Query, ReadRequest, Receipt, RequestError,
    ScanQuery, VersionedValue, WriteOp, WriteOutcome,
};
use futures::FutureExt;
use group_waits::{GroupWaits, Wait};
use queues::{LockQueues, QueueId};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// Limits of a read of the queue. With more routers than rows, a release can wake several clients.
const ROWS_MAX: u32 = 256;
const ROW_BYTES: u32 = 64;
/// Memory of a waiting client's task.
const WAITER_BYTES: usize = 4 * 1024;

/// The clients that wait for locks at this router.
pub(super) struct Locks {
    dispatch: Arc<Dispatch>,
    /// Time limit of each read or write of a queue.
    default_deadline: Duration,
    lifecycle: Lifecycle,
    queues: LockQueues,
    waits: Arc<GroupWaits>,
}

impl Locks {
    pub(super) fn new(dispatch: Arc<Dispatch>, default_deadline: Duration, lifecycle: Lifecycle) -> Arc<Self> {
        Arc::new(Self { dispatch, default_deadline, lifecycle, queues: LockQueues::new(), waits: Arc::default() })
    }

    /// Adds a client to the queue of a lock. Returns the stream for its wake-up.
    pub(super) fn open(
        self: &Arc<Self>,
        request: v1::AwaitLockRequest,
        peer: Option<SocketAddr>,
    ) -> Result<ReceiverStream<Result<v1::AwaitLockResponse, Status>>, RequestError> {
        let keyspace = keyspace_with_locks(&self.dispatch, &request.keyspace)?;
        validate_key(&request.name)?;

        // From here on, dropping the waiter removes it from the queue.
        let key = locks::key_of(&request.name, keyspace.options.partitioning());
        let (responses, stream) = mpsc::channel(1);
        let entry_key = [&key[..], &self.queues.router_id.to_be_bytes()].concat().into();
        let queue = QueueId { keyspace: keyspace.id, key };
        let head = self.queues.join(&queue, peer);
        self.dispatch.metrics.lock_waiters.inc();
        self.dispatch.metrics.usage().feature(&keyspace, UsedFeature::Locks);
        let mut waiter = Waiter {
            locks: self.clone(),
            keyspace,
            queue,
            peer,
            entry_key,
            entry: None,
            may_have_entry: false,
            memory: None,
            responses,
        };

        // A client that is alone may find the lock free. The limits apply to it only if it must wait.
        if !self.queues.has_one_waiter(&waiter.queue) {
            waiter.admit()?;
        }
        Account::current().spawn(waiter.run(head));
        Ok(ReceiverStream::new(stream))
    }
}

/// Returns the keyspace if its mode supports locks.
fn keyspace_with_locks(dispatch: &Dispatch, name: &str) -> Result<Arc<Keyspace>, RequestError> {
    let keyspace = dispatch.keyspace(name)?;
    match keyspace.options.mode {
        mode if mode.is_strict() => Ok(keyspace),
        mode => Err(RequestError::NotInMode { feature: Feature::Renewals, mode }),
    }
}

/// One waiting client.
struct Waiter {
    locks: Arc<Locks>,
    /// The lock's keyspace, as of the last read of the queue.
    keyspace: Arc<Keyspace>,
    queue: QueueId,
    /// The address of the client's connection.
    peer: Option<SocketAddr>,
    /// The key of this router's entry: the key of the lock, and the id of the router.
    entry_key: Bytes,
    entry: Option<QueueEntry>,
    /// Whether the entry may exist, even if its put has failed.
    may_have_entry: bool,
    /// Set once the client may wait.
    memory: Option<Charge>,
    responses: mpsc::Sender<Result<v1::AwaitLockResponse, Status>>,
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.locks.queues.leave(&self.queue, self.peer);
        self.locks.dispatch.metrics.lock_waiters.dec();
    }
}

impl Waiter {
    /// Serves the client until its turn has ended. `head` is the mutex that the first client of this router holds.
    async fn run(mut self, head: Arc<tokio::sync::Mutex<()>>) {
        // Wait for the earlier clients of this router.
        let _head = tokio::select! {
            guard = head.lock() => guard,
            () = self.stream_ended() => return,
        };

        // Wait for the other routers, and for the holder of the lock.
        match self.await_free_lock().await {
            Ok(Some(receipt)) => self.give_turn(receipt).await,
            Ok(None) => {}
            // A wait changes nothing for the client, even if the outcome of its entry is unknown.
            Err(error) => drop(self.responses.try_send(Err(status::error_to_status(&error.of_read())))),
        }

        if self.may_have_entry {
            // If the delete fails, the entry expires.
            let _ = self.writer().write(vec![WriteOp::new(self.entry_key.clone(), Mutation::Delete)]).await;
        }
        // Leave the queue before `_head` is unlocked, so that the next client does not count this one.
        drop(self);
    }

    /// Returns when the client has closed the stream, or the router stops.
    async fn stream_ended(&self) {
        tokio::select! {
            () = self.responses.closed() => {}
            () = self.locks.lifecycle.stopped() => {}
        }
    }

    /// Lets the client wait. Fails if too many clients wait in this keyspace or on this connection, or memory is short.
    fn admit(&mut self) -> Result<(), RequestError> {
        if self.memory.is_some() {
            return Ok(());
        }

        // A call that has found the pool of watches full uses the memory of other calls, so it must end soon.
        let account = Account::current();
        if !account.holds(Pool::Watches) || self.locks.queues.is_overfull(&self.queue, self.peer) {
            return Err(RequestError::Overloaded);
        }
        self.memory = Some(account.admit_watch(WAITER_BYTES)?);
        Ok(())
    }

    /// Waits until the client is first and the lock is free. Returns `None` if the stream ends before.
    ///
    /// The end of the stream cancels no write. A cancelled put could overtake the delete, and block the queue.
    async fn await_free_lock(&mut self) -> Result<Option<Receipt>, RequestError> {
        let mut is_alone = self.locks.queues.has_one_waiter(&self.queue);
        while self.stream_ended().now_or_never().is_none() {
            let map_version = self.locks.dispatch.table.view().map.version();
            self.keyspace = keyspace_with_locks(&self.locks.dispatch, &self.keyspace.name)?;
            if self.keyspace.id != self.queue.keyspace {
                // The keyspace was created again. The client's next call joins the queue of the new one.
                return Ok(None);
            }

            let result = self.check_queue(is_alone).await;
            is_alone = false;
            match result {
                Ok(None) => {}
                // The lock's group has split. The next check goes to the child.
                Err(RequestError::WrongGroup { .. })
                    if self.locks.dispatch.table.view().map.version() > map_version => {}
                result => return result,
            }
        }
        Ok(None)
    }

    /// Reads the queue once. If the client is first and the lock is free, returns the receipt of that read. Otherwise
    /// waits until the preceding entry or the lock may have changed, and returns `None`.
    ///
    /// The first check of a client that `is_alone` at this router writes no entry and does not wait. A lock without
    /// contention thus costs no write here.
    async fn check_queue(&mut self, is_alone: bool) -> Result<Option<Receipt>, RequestError> {
        if !is_alone {
            self.write_or_renew_entry().await?;
        }

        // Only the first router of the queue watches the lock itself.
        let (entries, queue_receipt) = self.read(locks::queue_range(&self.queue.key), ROWS_MAX).await?;
        let (key, receipt) = match self.predecessor(entries) {
            Some(predecessor) => (predecessor, queue_receipt),
            None => match self.read(KeyRange::key(&self.queue.key), 1).await? {
                (holder, receipt) if holder.is_empty() => return Ok(Some(receipt)),
                (_, receipt) => (self.queue.key.clone(), receipt),
            },
        };

        self.admit()?;
        if !is_alone {
            self.await_change(key, &receipt).await;
        }
        Ok(None)
    }

    /// Returns the key of the newest entry that is older than the client's own.
    fn predecessor(&self, mut entries: Vec<(Bytes, VersionedValue)>) -> Option<Bytes> {
        entries.retain(|(key, _)| *key != self.entry_key);
        if let Some(own) = &self.entry {
            entries.retain(|(_, entry)| entry.version < own.version);
        }
        entries.into_iter().max_by_key(|(_, entry)| entry.version).map(|(key, _)| key)
    }

    /// Writes the entry, or renews it when that is due.
    async fn write_or_renew_entry(&mut self) -> Result<(), RequestError> {
        if let Some(entry) = &self.entry
            && entry.is_due(Instant::now())
        {
            self.entry = self.writer().renew(vec![entry.clone()]).await?.pop();
        }
        if self.entry.is_some() {
            return Ok(());
        }

        // The entry is new or has expired, so it goes to the end of the queue.
        self.may_have_entry = true;
        let key = self.entry_key.clone();
        let renewed_at = Instant::now();
        let put = WriteOp::new(key.clone(), Mutation::Put { value: Bytes::new(), ttl: Some(ENTRY_TTL) });
        if let [WriteOutcome::Applied { version, .. }] = self.writer().write(vec![put]).await?[..] {
            self.entry = Some(QueueEntry { key, version, renewed_at });
        }
        Ok(())
    }

    /// Returns when `key` may have changed since the read of `receipt`, or when the stream has ended.
    async fn await_change(&mut self, key: Bytes, receipt: &Receipt) {
        let Some(entry) = self.entry.clone() else { return };
        let wait = Wait { key, cursor: Cursor::behind(receipt.position()), entry };
        let ended = self.locks.waits.begin(EntryWriter { group: receipt.group, ..self.writer() }, wait);
        tokio::select! {
            renewed = ended => self.entry = renewed.ok().or(self.entry.take()),
            () = self.stream_ended() => {}
        }
    }

    /// Wakes the client, and waits for the end of its turn.
    async fn give_turn(&self, receipt: Receipt) {
        if self.responses.try_send(Ok(v1::AwaitLockResponse { receipt: Some(receipt.into()) })).is_err() {
            return;
        }

        let metrics = &self.locks.dispatch.metrics;
        metrics.lock_turns_total.inc();
        if tokio::time::timeout(LOCK_TURN, self.stream_ended()).await.is_err() {
            metrics.lock_turns_expired_total.inc();
        }
    }

    /// Reads the first keys of a range in the lock's slot.
    async fn read(&self, range: KeyRange, limit: u32) -> Result<(Vec<(Bytes, VersionedValue)>, Receipt), RequestError> {
        let scan = ScanQuery { keys_only: true, ..ScanQuery::new(range, limit, limit * ROW_BYTES) };
        let mut read = ReadRequest::new(Level::Linearizable, Query::Scan(scan));
        read.slots = Some(Box::new(std::iter::once(self.keyspace.slot_of(&self.queue.key)).collect()));

        let request = read_at_primary(&self.keyspace, self.owner(), read, Instant::now() + self.locks.default_deadline);
        let answered = self.locks.dispatch.ask(request, None).await?;
        match answered.answer {
            Answer::Rows { rows, .. } => Ok((rows, answered.receipt)),
            other => Err(unexpected_answer(&other)),
        }
    }

    fn writer(&self) -> EntryWriter {
        let dispatch = self.locks.dispatch.clone();
        EntryWriter {
            dispatch,
            keyspace: self.keyspace.clone(),
            group: self.owner(),
            timeout: self.locks.default_deadline,
        }
    }

    fn owner(&self) -> GroupId {
        self.keyspace.group_of(&self.queue.key)
    }
}

fn read_at_primary(keyspace: &Arc<Keyspace>, group: GroupId, read: ReadRequest, until: Instant) -> RoutedRequest {
    let request = request_to_group(keyspace, group, Operation::Read(read), until);
    RoutedRequest { kind: RequestKind::ReadAtPrimary(Level::Linearizable), ..request }
}

fn request_to_group(keyspace: &Arc<Keyspace>, group: GroupId, operation: Operation, until: Instant) -> RoutedRequest {
    RoutedRequest {
        purpose: RequestPurpose::AwaitLock,
        ..RoutedRequest::write(keyspace.clone(), group, operation, until)
    }
}
