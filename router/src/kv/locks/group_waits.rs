//! Lets the clients that wait for the locks of one group share their polls and the renewals of their entries.
//!
//! A new wait gets a poll at once, so it misses no time. The first poll that times out then replaces all polls of the
//! group by one. An idle group thus costs a poll every 0.5 s and at most two rounds of renewals per second, however
//! many clients wait.
//!
//! A wait ends whenever its key *may* have changed, and after any failure. Its client then reads the queue again, which
//! reports an error that lasts.

use super::entries::{EntryWriter, QueueEntry};
use super::read_at_primary;
use crate::timers::{LOCK_POLL_TIMEOUT, LOCK_POLL_WAIT, LOCK_RENEW_CHECK_EVERY};
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_types::{
    Answer, Change, ChangesQuery, Cursor, GroupId, Index, Level, Query, ReadRequest, Selection, SelectionHash,
};
use futures::future::{BoxFuture, OptionFuture};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, MissedTickBehavior};

/// Pause after a failed poll, before its clients read their queues again.
const POLL_PAUSE: Duration = Duration::from_millis(50);
/// Size limit of the changes in the response to a poll.
const POLL_BYTES: u32 = 64 * 1024;
/// One write renews at most so many entries.
const RENEWALS_PER_WRITE: usize = 256;

/// What the first client of a local queue waits for.
pub(super) struct Wait {
    /// The lock, or the entry before the client's own.
    pub(super) key: Bytes,
    /// The key has not changed up to here. The cursor is valid only in the group that the client has read.
    pub(super) cursor: Cursor,
    pub(super) entry: QueueEntry,
}

/// The waits of a router, with one task for each group that has any.
#[derive(Default)]
pub(super) struct GroupWaits {
    /// The limits of waiting clients bound these inboxes.
    inboxes: Mutex<HashMap<GroupId, Inbox>>,
}

/// The waits that the task of a group has not taken yet.
#[derive(Default)]
struct Inbox {
    waits: Vec<OpenWait>,
    filled: Arc<Notify>,
}

struct OpenWait {
    wait: Wait,
    /// The number of the poll in flight that has the key.
    poll: Option<u64>,
    /// Whether the renewal in flight has the entry.
    is_renewing: bool,
    ended: oneshot::Sender<QueueEntry>,
}

impl OpenWait {
    fn end(self) {
        // The client may have left.
        let _ = self.ended.send(self.wait.entry);
    }
}

impl GroupWaits {
    /// Begins a wait, which returns the entry as of its last renewal. Dropping the receiver cancels the wait.
    pub(super) fn begin(self: &Arc<Self>, writer: EntryWriter, wait: Wait) -> oneshot::Receiver<QueueEntry> {
        let (ended, receiver) = oneshot::channel();
        let mut inboxes = self.inboxes.lock();
        let inbox = match inboxes.entry(writer.group) {
            Entry::Occupied(inbox) => inbox.into_mut(),
            Entry::Vacant(vacant) => {
                let inbox = vacant.insert(Inbox::default());
                let group_task = GroupTask { shared: self.clone(), writer, waits: Vec::new() };
                task::spawn(group_task.run(inbox.filled.clone()));
                inbox
            }
        };
        inbox.waits.push(OpenWait { wait, poll: None, is_renewing: false, ended });
        inbox.filled.notify_one();
        receiver
    }
}

/// The number of a poll, and what it has found. It has found nothing if it has failed or reached a split.
type PollResult = (u64, Option<(Vec<Change>, Cursor)>);

/// Serves the waits in one group.
struct GroupTask {
    shared: Arc<GroupWaits>,
    writer: EntryWriter,
    waits: Vec<OpenWait>,
}

impl GroupTask {
    async fn run(mut self, inbox_filled: Arc<Notify>) {
        let mut polls = FuturesUnordered::new();
        let mut renewals = None;
        let mut checks = tokio::time::interval(LOCK_RENEW_CHECK_EVERY);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let mut number = 0;
        while self.take_inbox() {
            number += 1;
            polls.extend(self.poll(number));
            tokio::select! {
                () = inbox_filled.notified() => {}
                Some((poll, found)) = polls.next() => {
                    // Only a timeout drops the other polls. Frequent changes would otherwise starve a slow poll.
                    let has_timed_out = found.as_ref().is_some_and(|(changes, _)| changes.is_empty());
                    self.end_poll(poll, found);
                    if has_timed_out {
                        polls.clear();
                        self.waits.iter_mut().for_each(|open| open.poll = None);
                    }
                }
                now = checks.tick(), if renewals.is_none() => renewals = self.renew(now),
                Some(result) = OptionFuture::from(renewals.as_mut()) => {
                    renewals = None;
                    self.end_renewals(&result);
                }
            }
        }
    }

    /// Adds the new waits, and drops the cancelled ones. Returns false if none is left. The task must then end.
    fn take_inbox(&mut self) -> bool {
        self.waits.retain(|open| !open.ended.is_closed());
        let mut inboxes = self.shared.inboxes.lock();
        if let Some(inbox) = inboxes.get_mut(&self.writer.group) {
            self.waits.append(&mut inbox.waits);
        }
        if self.waits.is_empty() {
            inboxes.remove(&self.writer.group);
        }
        !self.waits.is_empty()
    }

    /// Returns a poll for the waits that have none.
    fn poll(&mut self, number: u64) -> Option<BoxFuture<'static, PollResult>> {
        let mut keys = Vec::new();
        let mut after: Option<Cursor> = None;
        for OpenWait { wait, poll, .. } in self.waits.iter_mut().filter(|open| open.poll.is_none()) {
            *poll = Some(number);
            keys.push(Selection::Key(wait.key.clone()));
            if after.is_none_or(|oldest| index_of(wait.cursor) < index_of(oldest)) {
                after = Some(wait.cursor);
            }
        }
        after?;

        // A node finds the polls of one key in an index, but tests each filter against every change.
        let selection = match &keys[..] {
            [key] => key.clone(),
            _ => Selection::Filter(Box::new(keys.iter().map(SelectionHash::from).collect())),
        };
        let query = ChangesQuery { after, selection, max_bytes: POLL_BYTES, wait: LOCK_POLL_WAIT, through: None };
        let read = ReadRequest::new(Level::Linearizable, Query::Changes(query));
        let now = Instant::now();
        let request = read_at_primary(&self.writer.keyspace, self.writer.group, read, now + LOCK_POLL_TIMEOUT);
        let dispatch = self.writer.dispatch.clone();
        let poll = async move {
            match dispatch.run_uncounted(&request, now).await.map(|answered| answered.answer) {
                Ok(Answer::Changes { changes, reached, split: None, .. }) => return (number, Some((changes, reached))),
                Ok(_) => {}
                Err(_) => tokio::time::sleep(POLL_PAUSE).await,
            }
            (number, None)
        };
        Some(poll.boxed())
    }

    /// Ends the waits of a poll whose keys have changed, and advances its other waits.
    fn end_poll(&mut self, number: u64, found: Option<(Vec<Change>, Cursor)>) {
        let Some((changes, reached)) = found else {
            return self.waits.extract_if(.., |open| open.poll == Some(number)).for_each(OpenWait::end);
        };

        // A poll starts at the oldest cursor, so it can return changes that a later read has seen.
        let last_changes: HashMap<&Bytes, Index> = changes.iter().map(|at| (&at.key, at.position.index)).collect();
        let has_changed = |wait: &Wait| last_changes.get(&wait.key).is_some_and(|last| *last > index_of(wait.cursor));
        self.waits.extract_if(.., |open| open.poll == Some(number) && has_changed(&open.wait)).for_each(OpenWait::end);

        for open in self.waits.iter_mut().filter(|open| open.poll == Some(number)) {
            open.poll = None;
            if index_of(reached) > index_of(open.wait.cursor) {
                open.wait.cursor = reached;
            }
        }
    }

    /// Returns the writes that renew the entries that are due. They yield the entries that were certainly renewed.
    fn renew(&mut self, now: Instant) -> Option<BoxFuture<'static, Vec<QueueEntry>>> {
        let mut due = Vec::new();
        for open in self.waits.iter_mut().filter(|open| open.wait.entry.is_due(now)) {
            open.is_renewing = true;
            due.push(open.wait.entry.clone());
        }
        if due.is_empty() {
            return None;
        }

        let writes = due.chunks(RENEWALS_PER_WRITE).map(|entries| self.writer.clone().renew(entries.to_vec()));
        Some(task::join_all(writes).map(|results| results.into_iter().flatten().flatten().collect()).boxed())
    }

    /// Ends the waits whose entries were not renewed. These are still due, so their clients try again themselves.
    fn end_renewals(&mut self, renewed: &[QueueEntry]) {
        let times: HashMap<&Bytes, Instant> = renewed.iter().map(|entry| (&entry.key, entry.renewed_at)).collect();
        for open in self.waits.iter_mut().filter(|open| open.is_renewing) {
            let Some(time) = times.get(&open.wait.entry.key) else { continue };
            open.is_renewing = false;
            open.wait.entry.renewed_at = *time;
        }
        self.waits.extract_if(.., |open| open.is_renewing).for_each(OpenWait::end);
    }
}

/// Orders the cursors of a group. The modes with locks lose no entry that a read has seen, so the index suffices.
fn index_of(cursor: Cursor) -> Index {
    cursor.position.index
}
