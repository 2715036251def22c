//! The members of a subscription, in 20 bytes each. With 10,000 watches of 127 groups, a router has over a million.
//!
//! A *subscription* polls one group for many watches. A watch has one [`Subscriber`], through which all its
//! subscriptions wake it, and one [`Member`] in each of them. A member stores its log positions as 4-byte [`Offset`]s.
//! If a subscription starts at entry 100, offset 1 is after that entry, 2 is before the changes of entry 101, and 3 is
//! after them.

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

/// An idle watch keeps room for so many wake-ups.
const IDLE_WAKEUPS: usize = 4;

/// What all subscriptions know of one watch.
pub(super) struct Subscriber {
    id: u64,
    pub(super) selection: SelectionHash,
    pub(super) is_mirror: bool,
    /// The groups in which the watch has work to do, in the order of their wake-ups.
    wakeups: Mutex<VecDeque<GroupId>>,
    woken: Notify,
}

impl Subscriber {
    pub(super) fn new(selection: &Selection, is_mirror: bool) -> Arc<Self> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        Arc::new(Self { id, selection: selection.into(), is_mirror, wakeups: Mutex::default(), woken: Notify::new() })
    }

    /// Tells the watch that it has work to do in `group`.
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
            wakeups.shrink_to(IDLE_WAKEUPS);
        }
        let oldest = wakeups.iter().position(accepts)?;
        wakeups.remove(oldest)
    }

    /// Like [`Self::take_wakeup`], but waits for a wake-up. A busy watch yields to other tasks here.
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
    /// The offset after the changes of the first entry.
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
        let before_changes = entries.checked_mul(2)?;
        let number = if cursor.part.is_some() { before_changes } else { before_changes + 1 };
        let offset = Offset(NonZeroU32::new(number)?);

        if self.cursor(offset).position.epoch != cursor.position.epoch {
            self.epochs.push((offset, cursor.position.epoch));
        }
        (self.cursor(offset) == cursor).then_some(offset)
    }

    /// Returns the cursor of a recorded offset.
    pub(super) fn cursor(&self, offset: Offset) -> Cursor {
        let epoch = match self.epochs.iter().rfind(|(first, _)| *first <= offset) {
            Some((_, epoch)) => *epoch,
            None => self.first.epoch,
        };

        let number = offset.0.get();
        let position = LogPosition { epoch, index: Index(self.first.index.0 + u64::from(number / 2)) };
        if number % 2 == 1 { Cursor::behind(position) } else { Cursor::within(position) }
    }
}

/// Whether the polls of a subscription serve a member.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// The next poll will include the member's selection.
    Joining,
    /// The poll in flight includes the member's selection.
    Polled,
    /// The member selects too much, and must move to the bulk subscription.
    Bulk,
}

/// The state of one watch in one subscription.
#[derive(Clone, Copy)]
pub(super) struct Member {
    pub(super) stage: Stage,
    /// The subscription knows the member's changes only after this offset.
    pub(super) known_after: Offset,
    /// The member has no changes from `known_after` up to this offset. `None` stands for the head.
    pub(super) unread_after: Option<Offset>,
}

impl Member {
    /// Records that the page after `head` concerns the member, and wakes it unless it already has unread changes.
    pub(super) fn mark_unread(&mut self, head: Offset, subscriber: &Subscriber, group: GroupId) {
        if self.stage == Stage::Polled && self.unread_after.is_none() {
            self.unread_after = Some(head);
            subscriber.wake(group);
        }
    }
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
        // Grow in small steps, because doubling would waste up to half of the memory.
        if self.states.len() == self.states.capacity() {
            let more = 4 + self.states.len() / 16;
            self.subscribers.reserve_exact(more);
            self.states.reserve_exact(more);
        }

        let index = self.sorted_index(&subscriber);
        self.subscribers.insert(index, subscriber);
        self.states.insert(index, member);
    }

    pub(super) fn remove(&mut self, subscriber: &Subscriber) {
        let index = self.index_of(subscriber);
        self.subscribers.remove(index);
        self.states.remove(index);

        if self.states.len() < self.states.capacity() / 2 {
            self.subscribers.shrink_to_fit();
            self.states.shrink_to_fit();
        }
    }

    pub(super) fn get(&mut self, subscriber: &Subscriber) -> &mut Member {
        let index = self.index_of(subscriber);
        &mut self.states[index]
    }

    pub(super) fn all(&mut self) -> impl Iterator<Item = (&Arc<Subscriber>, &mut Member)> {
        self.range(0..self.states.len())
    }

    pub(super) fn with_hash(&mut self, hash: u32) -> impl Iterator<Item = (&Arc<Subscriber>, &mut Member)> {
        let first = self.subscribers.partition_point(|other| other.selection.value() < hash);
        self.range(first..self.states.len()).take_while(move |(other, _)| other.selection.value() == hash)
    }

    fn range(&mut self, indexes: Range<usize>) -> impl Iterator<Item = (&Arc<Subscriber>, &mut Member)> {
        self.subscribers[indexes.clone()].iter().zip(&mut self.states[indexes])
    }

    fn sorted_index(&self, subscriber: &Subscriber) -> usize {
        let key = subscriber.sort_key();
        self.subscribers.partition_point(|other| other.sort_key() < key)
    }

    fn index_of(&self, subscriber: &Subscriber) -> usize {
        let index = self.sorted_index(subscriber);
        assert_eq!(self.subscribers[index].id, subscriber.id, "a watch uses a subscription only until it leaves");
        index
    }
}
