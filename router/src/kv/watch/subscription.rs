//! Subscriptions: all watches of a router share one sequence of polls to each group.
//!
//! A poll carries the union of their selections, so a write that no watch selects never reaches the router. The pages
//! stay in a cache of fixed size, from which each watch reads at its own speed. A subscription never waits for a watch.
//!
//! A group has a second subscription for *bulk* watches, which select more than the polls can carry in time. They
//! would otherwise delay the changes of all other watches.

use super::fan_out::{FanOut, SubscriptionId};
use super::members::Subscriber;
use super::poll::{GroupReader, Origin, WATCH_PAGE_BYTES, WatchPage};
use super::{Watch, memory_of};
use crate::dispatch::Dispatch;
use crate::timers::{MIRROR_POLL_WAIT, WATCH_SHORT_WAIT, WATCH_WAIT};
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_cluster::Keyspace;
use fulcrum_types::{ChangeKind, GroupId, RequestError, Selection};
use parking_lot::Mutex;
use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Size of the cache of all subscriptions.
const CACHE_BYTES: usize = 16 * 1024 * 1024;

/// The subscriptions of a router.
#[derive(Default)]
pub(super) struct Subscriptions {
    /// Take this lock before that of a subscription.
    running: Mutex<HashMap<SubscriptionId, Arc<Subscription>>>,
    cache: Mutex<PageCache>,
}

/// Owns the newest pages. The subscriptions have only weak references.
#[derive(Default)]
struct PageCache {
    /// Each page with its size, oldest first.
    pages: VecDeque<(Arc<WatchPage>, usize)>,
    bytes: usize,
}

impl PageCache {
    /// Adds a page, and drops the oldest ones to make room for it.
    fn insert(&mut self, page: Arc<WatchPage>, bytes: usize) {
        self.bytes += bytes;
        while self.bytes > CACHE_BYTES {
            let Some((_, freed)) = self.pages.pop_front() else { break };
            self.bytes -= freed;
        }
        self.pages.push_back((page, bytes));
    }
}

/// An estimate of the memory that a cached page takes without its changes: the page, and its entry in the cache.
const PAGE_OVERHEAD_BYTES: usize = 2 * size_of::<WatchPage>();

/// One sequence of polls to a group, and the watches that share it.
struct Subscription {
    id: SubscriptionId,
    fan_out: Mutex<FanOut>,
    /// Interrupts the poll in flight when a watch joins.
    watch_joined: Notify,
}

/// The subscriptions of one watch, at most one for each group. The watch leaves them when this is dropped.
pub(super) struct Memberships {
    pub(super) subscriber: Arc<Subscriber>,
    /// Ordered by group. Take this lock after that of the token, and before those of the subscriptions.
    subscriptions: Mutex<Vec<Arc<Subscription>>>,
}

impl Memberships {
    pub(super) fn new(selection: &Selection, groups: usize, is_mirror: bool) -> Self {
        let subscriber = Subscriber::new(selection, is_mirror);
        Self { subscriber, subscriptions: Mutex::new(Vec::with_capacity(groups)) }
    }

    pub(super) fn groups(&self) -> Vec<GroupId> {
        self.subscriptions.lock().iter().map(|subscription| subscription.id.group).collect()
    }

    /// Runs `access` on the state of the group's subscription, if the watch has joined one.
    pub(super) fn with<T>(&self, group: GroupId, access: impl FnOnce(&mut FanOut, &Subscriber) -> T) -> Option<T> {
        let joined = self.subscriptions.lock();
        let index = joined.binary_search_by_key(&group, |subscription| subscription.id.group).ok()?;
        Some(access(&mut joined[index].fan_out.lock(), &self.subscriber))
    }

    /// Leaves the subscriptions of the groups that match.
    pub(super) fn leave(&self, matches: impl Fn(GroupId) -> bool) {
        for subscription in self.subscriptions.lock().extract_if(.., |subscription| matches(subscription.id.group)) {
            subscription.fan_out.lock().leave(&self.subscriber);
        }
    }
}

impl Drop for Memberships {
    fn drop(&mut self) {
        self.leave(|_| true);
    }
}

impl Subscriptions {
    /// Adds a watch to a subscription, unless it has one for the group. Only a response of the group can start a new
    /// subscription, because the position in a token may be old or invented. Does nothing if that `start` is missing.
    pub(super) fn join(self: &Arc<Self>, id: SubscriptionId, watch: &Watch, start: Option<Origin>) {
        let mut joined = watch.memberships.subscriptions.lock();
        let Err(index) = joined.binary_search_by_key(&id.group, |subscription| subscription.id.group) else { return };

        // The lock keeps the subscription from ending before the watch has joined.
        let mut running = self.running.lock();
        let subscription = match running.entry(id) {
            Entry::Occupied(entry) => entry.get().clone(),
            Entry::Vacant(entry) => {
                let Some(start) = start else { return };
                let fan_out = Mutex::new(FanOut::new(id, start));
                let new = entry.insert(Arc::new(Subscription { id, fan_out, watch_joined: Notify::new() }));
                task::spawn(self.clone().run(new.clone(), watch.watches.dispatch.clone(), watch.keyspace.clone()));
                new.clone()
            }
        };

        subscription.fan_out.lock().join(watch.memberships.subscriber.clone());
        subscription.watch_joined.notify_waiters();

        // The watch pays for one entry per group, so the list must not double its capacity.
        joined.reserve_exact(1);
        joined.insert(index, subscription);
    }

    /// The task of a subscription. It passes an error to all members.
    async fn run(self: Arc<Self>, subscription: Arc<Subscription>, dispatch: Arc<Dispatch>, keyspace: Arc<Keyspace>) {
        if let Err(error) = self.poll_until_unused(&subscription, &dispatch, &keyspace).await {
            self.running.lock().remove(&subscription.id);
            subscription.fan_out.lock().fail(error);
        }
    }

    /// Polls the group until the last watch has left.
    ///
    /// A new watch needs a new poll, with its selection. The node keeps the abandoned poll until its wait ends. During
    /// that time, the subscription sends short polls and abandons none, so that it advances however many watches open.
    async fn poll_until_unused(
        &self,
        subscription: &Subscription,
        dispatch: &Dispatch,
        keyspace: &Arc<Keyspace>,
    ) -> Result<(), RequestError> {
        let mut short_until = Instant::now();
        loop {
            // Listen before the selection is computed, so that no later join is missed.
            let joined = subscription.watch_joined.notified();
            if self.remove_if_unused(subscription) {
                return Ok(());
            }

            let (cursor, selection) = subscription.fan_out.lock().next_poll();
            let wait = if subscription.fan_out.lock().has_mirrors() { MIRROR_POLL_WAIT } else { WATCH_WAIT };
            let reader = GroupReader { dispatch, keyspace, group: subscription.id.group, cursor };
            let now = Instant::now();
            let is_short = now < short_until;
            tokio::select! {
                page = reader.poll(selection, WATCH_PAGE_BYTES, if is_short { WATCH_SHORT_WAIT } else { wait }) => {
                    let mut page = page?;
                    let intents = page.intents.take();
                    let page = self.cache_page(page);
                    subscription.fan_out.lock().publish(&page, intents)?;
                }
                () = joined, if !is_short => short_until = now + WATCH_WAIT,
            }
        }
    }

    /// Ends a subscription that has no watches. Returns whether it did.
    fn remove_if_unused(&self, subscription: &Subscription) -> bool {
        let mut running = self.running.lock();
        if !subscription.fan_out.lock().is_empty() {
            return false;
        }
        running.remove(&subscription.id).is_some()
    }

    /// Adds a page to the cache, unless it only advances the cursor.
    fn cache_page(&self, mut page: WatchPage) -> Arc<WatchPage> {
        if page.changes.is_empty() && page.split.is_none() {
            return Arc::new(page);
        }

        // A slice would keep the whole buffer of the node's stream in memory.
        for change in &mut page.changes {
            change.key = Bytes::copy_from_slice(&change.key);
            if let ChangeKind::Put(put) = &mut change.kind {
                put.value = Bytes::copy_from_slice(&put.value);
            }
        }

        let bytes = PAGE_OVERHEAD_BYTES + page.changes.iter().map(memory_of).sum::<usize>();
        let page = Arc::new(page);
        self.cache.lock().insert(page.clone(), bytes);
        page
    }
}
