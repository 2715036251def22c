//! The state of a subscription: its recent pages, and the watches that they concern.
//!
//! A page wakes only the watches that select one of its keys. All other watches advance without any work.
//!
//! **Guarantee.** [`FanOut::read`] returns exactly the selected changes between the watch's cursor and the cursor that
//! it reports. If it cannot know them, it tells the watch to poll the group itself.

use super::memory_of;
use super::poll::{Origin, WATCH_PAGE_BYTES, WatchPage};
use super::subscription::SubscriptionId;
use fulcrum_cluster::lock_queue::is_watched;
use fulcrum_types::{Cursor, GroupId, Index, RequestError, Selection, SelectionHash, SelectionIndex};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use tokio::sync::Notify;

/// A watch becomes a bulk watch if it selects this much of a page while its subscription is behind the group.
const BULK_BYTES: usize = WATCH_PAGE_BYTES / 8;
/// One read stops at the next page after it has examined so many changes.
const EXAMINED_MAX: usize = 4_096;

/// The groups in which one watch has work to do, in the order of their wake-ups.
#[derive(Default)]
pub(super) struct Wakeups {
    groups: Mutex<VecDeque<GroupId>>,
    added: Notify,
}

impl Wakeups {
    pub(super) fn add(&self, group: GroupId) {
        let mut groups = self.groups.lock();
        if !groups.contains(&group) {
            groups.push_back(group);
            self.added.notify_one();
        }
    }

    pub(super) async fn next(&self) -> GroupId {
        tokio::task::consume_budget().await;
        loop {
            if let Some(group) = self.groups.lock().pop_front() {
                return group;
            }
            self.added.notified().await;
        }
    }
}

/// What a subscription has for a watch.
#[derive(Debug)]
pub(super) enum Lookup {
    /// The next changes, or only a new cursor.
    Page(WatchPage),
    /// The next changes need so many bytes, which the watch could not reserve.
    NeedsMemory(usize),
    /// The next poll will include the watch, and wake it.
    Joining,
    /// The subscription has not reached the watch's cursor.
    Ahead,
    /// The watch must poll the group itself, after this cursor. It has no changes up to there.
    Behind(Cursor),
    /// The watch must move to the bulk subscription.
    Bulk,
    /// The subscription has ended.
    Failed(RequestError),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Joining,
    Indexed,
    Bulk,
}

struct Member {
    wakeups: Arc<Wakeups>,
    selection: SelectionHash,
    stage: Stage,
    /// The subscription knows the member's changes only after this cursor.
    known_after: Cursor,
    /// The member has no changes from `known_after` up to this cursor. `None` stands for the head.
    unread_after: Option<Cursor>,
}

impl Member {
    fn wake(&mut self, group: GroupId, unread_after: Cursor) {
        if self.unread_after.is_none() {
            self.unread_after = Some(unread_after);
            self.wakeups.add(group);
        }
    }
}

pub(super) struct FanOut {
    id: SubscriptionId,
    /// The cursor of the next poll, and the response that has reached it.
    head: Cursor,
    origin: Origin,
    /// The pages after `kept_after` that are not empty, with the cursors that they reached.
    pages: VecDeque<(Cursor, Weak<WatchPage>)>,
    kept_after: Cursor,
    members: Vec<Option<Member>>,
    vacant: Vec<usize>,
    /// The members that the poll in flight includes.
    index: SelectionIndex,
    /// The union of all selections. `None` if the members have changed since the last poll.
    union: Option<Selection>,
    failure: Option<RequestError>,
}

/// Orders the cursors of one history. A change follows a cursor if its index and ordinal are at least this rank.
fn rank(cursor: Cursor) -> (Index, u32) {
    (cursor.position.index, cursor.part.unwrap_or(u32::MAX))
}

impl FanOut {
    /// Starts at the last entry that `origin` had applied.
    pub(super) fn new(id: SubscriptionId, origin: Origin) -> Self {
        let head = Cursor::behind(origin.applied);
        Self {
            id,
            head,
            origin,
            pages: VecDeque::new(),
            kept_after: head,
            members: Vec::new(),
            vacant: Vec::new(),
            index: SelectionIndex::default(),
            union: None,
            failure: None,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.vacant.len() == self.members.len()
    }

    /// Adds a watch, and returns its id.
    pub(super) fn join(&mut self, selection: &Selection, wakeups: Arc<Wakeups>) -> usize {
        let id = self.vacant.pop().unwrap_or_else(|| {
            self.members.push(None);
            self.members.len() - 1
        });
        let selection = selection.into();
        self.members[id] =
            Some(Member { wakeups, selection, stage: Stage::Joining, known_after: self.head, unread_after: None });
        self.union = None;
        id
    }

    pub(super) fn leave(&mut self, id: usize) {
        if let Some(member) = self.members[id].take() {
            self.index.remove(member.selection, id as u64);
            self.vacant.push(id);
            self.union = None;
        }
    }

    /// Returns the cursor and the selection of the next poll. The response to an earlier poll must not be published
    /// afterwards, because it lacks the changes of new members.
    pub(super) fn next_poll(&mut self) -> (Cursor, Selection) {
        if let Some(union) = &self.union {
            return (self.head, union.clone());
        }
        for (id, member) in (0..).zip(&mut self.members) {
            if let Some(member @ Member { stage: Stage::Joining, .. }) = member {
                member.stage = Stage::Indexed;
                member.known_after = self.head;
                member.wakeups.add(self.id.group);
                self.index.insert(member.selection, id);
            }
        }
        (self.head, self.union.insert(self.index.union()).clone())
    }

    /// Records the response to the last poll, and wakes the members that it concerns.
    pub(super) fn publish(&mut self, page: &Arc<WatchPage>) {
        let mut bytes_by_hash = BTreeMap::<u32, usize>::new();
        for change in &page.changes {
            for hash in self.index.hashes_of(&change.key) {
                *bytes_by_hash.entry(hash).or_default() += memory_of(change);
            }
        }
        let mut bulk = Vec::new();
        for (hash, bytes) in bytes_by_hash {
            for id in self.index.ids_of(hash) {
                let Some(member) = &mut self.members[id as usize] else { continue };
                member.wake(self.id.group, self.head);
                if bytes >= BULK_BYTES && page.is_behind() && !self.id.is_bulk {
                    member.stage = Stage::Bulk;
                    bulk.push((member.selection, id));
                }
            }
        }
        for (selection, id) in bulk {
            self.index.remove(selection, id);
            self.union = None;
        }
        if page.ownership.is_some() {
            let indexed = self.members.iter_mut().flatten().filter(|member| member.stage == Stage::Indexed);
            indexed.for_each(|member| member.wake(self.id.group, self.head));
        }
        self.append(page);
    }

    fn append(&mut self, page: &Arc<WatchPage>) {
        while let Some((reached, oldest)) = self.pages.front()
            && oldest.strong_count() == 0
        {
            self.kept_after = *reached;
            self.pages.pop_front();
        }
        if self.pages.capacity() > 4 * self.pages.len() {
            self.pages.shrink_to_fit();
        }
        if !page.changes.is_empty() || page.ownership.is_some() {
            self.pages.push_back((page.reached, Arc::downgrade(page)));
        }
        self.head = page.reached;
        self.origin = page.origin;
    }

    /// Ends the subscription, and wakes all members.
    pub(super) fn fail(&mut self, error: RequestError) {
        self.failure = Some(error);
        self.members.iter().flatten().for_each(|member| member.wakeups.add(self.id.group));
    }

    /// Returns about `max_bytes` of a member's changes after `cursor`, if `reserve` grants their size.
    ///
    /// After `Behind` and `NeedsMemory`, the member must read again without a wake-up.
    pub(super) fn read(
        &mut self,
        id: usize,
        cursor: Cursor,
        selection: &Selection,
        max_bytes: usize,
        reserve: impl FnOnce(usize) -> bool,
    ) -> Lookup {
        let start = match self.skip_unselected(id, cursor) {
            Ok(start) => start,
            Err(lookup) => return *lookup,
        };
        let Some((page, bytes)) = self.collect(start, selection, max_bytes) else {
            return Lookup::Behind(start);
        };
        if bytes > 0 && !reserve(bytes) {
            return Lookup::NeedsMemory(bytes);
        }
        if let Some(member) = &mut self.members[id] {
            member.known_after = page.reached;
            member.unread_after = None;
            if page.reached != self.head || self.failure.is_some() {
                member.wake(self.id.group, page.reached);
            }
        }
        Lookup::Page(page)
    }

    /// Returns the cursor after which the pages can have changes for a member, or the reason why they cannot serve it.
    fn skip_unselected(&mut self, id: usize, cursor: Cursor) -> Result<Cursor, Box<Lookup>> {
        let member = self.members[id].as_mut().expect("a member reads only until it leaves");
        // Two positions of one epoch belong to one history. Only a replica can compare other positions.
        let is_same_history = cursor == member.known_after || cursor.position.epoch == self.head.position.epoch;
        let is_known = member.stage != Stage::Joining
            && is_same_history
            && (rank(member.known_after)..=rank(self.head)).contains(&rank(cursor));
        let start = std::cmp::max_by_key(cursor, member.unread_after.unwrap_or(self.head), |cursor| rank(*cursor));
        let is_ahead = (cursor.position.epoch, rank(cursor)) > (self.head.position.epoch, rank(self.head));
        Err(Box::new(match (&self.failure, member.stage) {
            // The pages can contain lost changes.
            (Some(error @ RequestError::HistoryLost { .. }), _) => Lookup::Failed(error.clone()),
            (Some(error), _) if !is_known || cursor == self.head => Lookup::Failed(error.clone()),
            (_, Stage::Joining) => Lookup::Joining,
            (_, Stage::Bulk) if is_known && start != cursor => Lookup::Behind(start),
            (_, Stage::Bulk) => Lookup::Bulk,
            (_, Stage::Indexed) if is_known => return Ok(start),
            (_, Stage::Indexed) if is_ahead => {
                member.known_after = self.head;
                member.unread_after = None;
                Lookup::Ahead
            }
            (_, Stage::Indexed) => Lookup::Behind(cursor),
        }))
    }

    /// Returns the selected changes after `start`, and their size. Returns `None` if the cache has dropped a page.
    fn collect(&self, start: Cursor, selection: &Selection, max_bytes: usize) -> Option<(WatchPage, usize)> {
        if rank(start) < rank(self.kept_after) {
            return None;
        }
        let first = self.pages.partition_point(|(reached, _)| rank(*reached) <= rank(start));
        let mut changes = Vec::new();
        let mut bytes = 0;
        let mut examined = 0;
        for (_, page) in self.pages.range(first..) {
            let page = page.upgrade()?;
            for change in &page.changes {
                if (change.position.index, change.ordinal) >= rank(start) && is_watched(selection, &change.key) {
                    bytes += memory_of(change);
                    changes.push(change.clone());
                }
            }
            examined += page.changes.len();
            if page.ownership.is_some() || bytes >= max_bytes || examined >= EXAMINED_MAX {
                return Some((WatchPage { changes, ownership: page.ownership.clone(), ..*page }, bytes));
            }
        }
        Some((WatchPage { changes, reached: self.head, ownership: None, origin: self.origin }, bytes))
    }
}

#[cfg(test)]
mod tests;
