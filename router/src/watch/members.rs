//! The members of a subscription, in 20 bytes each. With 10,000 watches of 127 groups, a router has over a million.

use fulcrum_types::{Cursor, Epoch, GroupId, Index, LogPosition, Selection, SelectionHash};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::num::NonZeroU32;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Notify;

/// The memory of one member.
pub(super) const MEMBER_BYTES: usize = size_of::<Arc<Subscriber>>() + size_of::<Member>();

/// What all subscriptions know of one watch.
pub(super) struct Subscriber {
    id: u64,
    pub(super) selection: SelectionHash,
    /// The groups in which the watch has work to do, in the order of their wake-ups.
    wakeups: Mutex<VecDeque<GroupId>>,
    woken: Notify,
}

impl Subscriber {
    pub(super) fn new(selection: &Selection) -> Arc<Self> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        Arc::new(Self { id, selection: selection.into(), wakeups: Mutex::default(), woken: Notify::new() })
    }

    pub(super) fn wake(&self, group: GroupId) {
        let mut wakeups = self.wakeups.lock();
        if !wakeups.contains(&group) {
            wakeups.push_back(group);
            self.woken.notify_one();
        }
    }

    /// Removes the oldest wake-up that the watch `accepts`.
    pub(super) fn take_wakeup(&self, accepts: impl Fn(&GroupId) -> bool) -> Option<GroupId> {
        let mut wakeups = self.wakeups.lock();
        if wakeups.is_empty() {
            wakeups.shrink_to(4);
        }
        let oldest = wakeups.iter().position(accepts)?;
        wakeups.remove(oldest)
    }

    pub(super) async fn next_wakeup(&self, accepts: impl Fn(&GroupId) -> bool) -> GroupId {
        tokio::task::consume_budget().await;
        loop {
            if let Some(group) = self.take_wakeup(&accepts) {
                return group;
            }
            self.woken.notified().await;
        }
    }

    fn sort_key(&self) -> (u32, u64) {
        (self.selection.value(), self.id)
    }
}

/// A cursor that a subscription has reached, relative to its first cursor. Each entry has two offsets: one before its
/// changes of keys, and one after them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Offset(NonZeroU32);

impl Offset {
    pub(super) const FIRST: Self = Self(NonZeroU32::MIN);
}

/// Converts between the cursors of one subscription and their offsets.
pub(super) struct Offsets {
    first: LogPosition,
    /// The first offset of each later epoch.
    epochs: Vec<(Offset, Epoch)>,
}

impl Offsets {
    pub(super) fn new(first: LogPosition) -> Self {
        Self { first, epochs: Vec::new() }
    }

    /// Returns the offset of a cursor. The first calls for each cursor must be in log order. Returns `None` for a
    /// cursor between two changes, or 2^31 entries after the first one.
    pub(super) fn record(&mut self, cursor: Cursor) -> Option<Offset> {
        let entries = u32::try_from(cursor.position.index.0.checked_sub(self.first.index.0)?).ok()?;
        let offset = Offset(NonZeroU32::new(entries.checked_mul(2)? + u32::from(cursor.part.is_none()))?);
        if self.cursor(offset).position.epoch != cursor.position.epoch {
            self.epochs.push((offset, cursor.position.epoch));
        }
        (self.cursor(offset) == cursor).then_some(offset)
    }

    pub(super) fn cursor(&self, offset: Offset) -> Cursor {
        let epoch = self.epochs.iter().rfind(|(first, _)| *first <= offset).map_or(self.first.epoch, |later| later.1);
        let position = LogPosition { epoch, index: Index(self.first.index.0 + u64::from(offset.0.get() / 2)) };
        if offset.0.get() % 2 == 1 { Cursor::behind(position) } else { Cursor::within(position) }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Joining,
    /// The poll in flight includes the member's selection.
    Polled,
    Bulk,
}

#[derive(Clone, Copy)]
pub(super) struct Member {
    pub(super) stage: Stage,
    /// The subscription knows the member's changes only after this offset.
    pub(super) known_after: Offset,
    /// The member has no changes from `known_after` up to this offset. `None` stands for the head.
    pub(super) unread_after: Option<Offset>,
}

/// The members, ordered by the hashes of their selections. One list of pairs would need padding.
#[derive(Default)]
pub(super) struct Members {
    subscribers: Vec<Arc<Subscriber>>,
    states: Vec<Member>,
}

impl Members {
    pub(super) fn is_empty(&self) -> bool {
        self.states.is_empty()
    }

    pub(super) fn insert(&mut self, subscriber: Arc<Subscriber>, member: Member) {
        if self.states.len() == self.states.capacity() {
            let more = 4 + self.states.len() / 16;
            self.subscribers.reserve_exact(more);
            self.states.reserve_exact(more);
        }
        let place = self.place_of(&subscriber);
        self.subscribers.insert(place, subscriber);
        self.states.insert(place, member);
    }

    pub(super) fn remove(&mut self, subscriber: &Subscriber) {
        let place = self.place_of_member(subscriber);
        self.subscribers.remove(place);
        self.states.remove(place);
        if self.states.len() < self.states.capacity() / 2 {
            self.subscribers.shrink_to_fit();
            self.states.shrink_to_fit();
        }
    }

    pub(super) fn get(&mut self, subscriber: &Subscriber) -> &mut Member {
        let place = self.place_of_member(subscriber);
        &mut self.states[place]
    }

    pub(super) fn all(&mut self) -> impl Iterator<Item = (&Arc<Subscriber>, &mut Member)> {
        self.range(0..self.states.len())
    }

    pub(super) fn with_hash(&mut self, hash: u32) -> impl Iterator<Item = (&Arc<Subscriber>, &mut Member)> {
        let first = self.subscribers.partition_point(|other| other.selection.value() < hash);
        self.range(first..self.states.len()).take_while(move |(other, _)| other.selection.value() == hash)
    }

    fn range(&mut self, places: Range<usize>) -> impl Iterator<Item = (&Arc<Subscriber>, &mut Member)> {
        self.subscribers[places.clone()].iter().zip(&mut self.states[places])
    }

    fn place_of(&self, subscriber: &Subscriber) -> usize {
        let key = subscriber.sort_key();
        self.subscribers.partition_point(|other| other.sort_key() < key)
    }

    fn place_of_member(&self, subscriber: &Subscriber) -> usize {
        let place = self.place_of(subscriber);
        assert_eq!(self.subscribers[place].id, subscriber.id, "a watch uses a subscription only until it leaves");
        place
    }
}
