//! The state of a subscription: its recent pages, and the watches that they concern.
//!
//! A page wakes only the watches that select one of its keys. All other watches advance without any work.
//!
//! **Guarantee.** [`FanOut::read`] returns exactly the selected changes between the watch's cursor and the cursor that
//! it reports. If it cannot know them, it tells the watch to poll the group itself.
//!
//! A *subscription* polls one group for all watches of the router, its *members*. A *page* is the response to one poll.
//! Three cursors divide the log for each member:
//!
//! ```text
//!          known_after          unread_after              head
//! --------------|--------------------|----------------------|------------->
//!  must poll    | nothing selected   | read from the pages  | not polled yet
//! ```
//!
//! A member stores its cursors as compact [`Offset`]s. A *bulk* watch selects so much that it would delay the others,
//! and moves to a second subscription.

use super::members::{Member, Members, Offset, Offsets, Stage, Subscriber};
use super::memory_of;
use super::poll::{Origin, WATCH_PAGE_BYTES, WatchPage};
use super::proofs::{GroupAge, Intent, SelectionProofs};
use fulcrum_cluster::locks::is_watched;
use fulcrum_types::{Cursor, GroupId, Index, KeyFilter, RequestError, Selection};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

/// A watch becomes a bulk watch if it selects this much of a page while its subscription is behind the group.
const BULK_BYTES: usize = WATCH_PAGE_BYTES / 8;
/// One read stops at the next page after it has examined so many changes.
const EXAMINED_MAX: usize = 4_096;

/// Identifies one of the two subscriptions to a group.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct SubscriptionId {
    pub(super) group: GroupId,
    pub(super) is_bulk: bool,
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
    /// The subscription has not reached the watch's cursor. The next page will wake the watch.
    Ahead,
    /// The watch must poll the group itself, after this cursor. It has no changes up to there.
    Behind(Cursor),
    /// The watch must move to the bulk subscription.
    Bulk,
    /// The subscription has ended.
    Failed(RequestError),
}

/// Distributes the pages of one sequence of polls to the watches that have joined it.
pub(super) struct FanOut {
    id: SubscriptionId,
    /// The cursor of the next poll, and the response that has reached it.
    head: Cursor,
    origin: Origin,
    /// The pages after `kept_after` that are not empty, with the cursors that they reached.
    pages: VecDeque<(Cursor, Weak<WatchPage>)>,
    /// The cache has dropped the pages up to this cursor.
    kept_after: Cursor,
    offsets: Offsets,
    /// `head` as an offset.
    head_offset: Offset,
    members: Members,
    /// The number of members that serve mirrors.
    mirrors: usize,
    proofs: SelectionProofs,
    /// The watches that the next page wakes, because their cursors were ahead.
    ahead: Vec<Arc<Subscriber>>,
    /// The selections of the poll in flight.
    polled_keys: KeyFilter,
    /// Whether members have joined or left since `polled_keys` was computed.
    is_filter_outdated: bool,
    /// The error that has ended the subscription.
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
            offsets: Offsets::new(origin.applied),
            head_offset: Offset::FIRST,
            members: Members::default(),
            mirrors: 0,
            proofs: SelectionProofs::default(),
            ahead: Vec::new(),
            polled_keys: KeyFilter::default(),
            is_filter_outdated: false,
            failure: None,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub(super) fn has_mirrors(&self) -> bool {
        self.mirrors > 0
    }

    /// Adds a watch, which must then read without a wake-up.
    pub(super) fn join(&mut self, subscriber: Arc<Subscriber>) {
        let selection = subscriber.selection;
        let oldest = self.members.with_hash(selection.value()).next();
        let member = match oldest {
            // What the subscription knows of one member holds for all members with the same selection.
            Some((other, member)) if other.selection == selection && member.stage == Stage::Polled => *member,
            _ => Member { stage: Stage::Joining, known_after: self.head_offset, unread_after: None },
        };

        self.mirrors += usize::from(subscriber.is_mirror);
        self.members.insert(subscriber, member);
        self.is_filter_outdated |= member.stage == Stage::Joining;
    }

    /// Removes a watch. The next poll no longer asks for its keys.
    pub(super) fn leave(&mut self, subscriber: &Subscriber) {
        self.mirrors -= usize::from(subscriber.is_mirror);
        self.members.remove(subscriber);
        self.is_filter_outdated = true;
    }

    /// Returns the cursor of a member whose last read returned a page.
    pub(super) fn cursor_of(&mut self, subscriber: &Subscriber) -> Cursor {
        self.offsets.cursor(self.members.get(subscriber).known_after)
    }

    /// Returns the age of a member that has sent all that it has read.
    pub(super) fn age_of(&mut self, subscriber: &Subscriber) -> GroupAge {
        let member = self.members.get(subscriber);
        let has_all_pages = member.stage == Stage::Polled && member.unread_after.is_none();
        let proven = self.proofs.of(subscriber.selection.value()).filter(|_| has_all_pages);
        GroupAge { fresh_as_of: self.origin.fresh_as_of, proven }
    }

    /// Advances [`Self::cursor_of`] over the entries without changes for the member. Returns whether there were any.
    pub(super) fn skip(&mut self, subscriber: &Subscriber) -> bool {
        let member = self.members.get(subscriber);
        let before = member.known_after;
        if self.failure.is_none() {
            member.known_after = member.unread_after.unwrap_or(self.head_offset);
        }
        member.known_after != before
    }

    /// Returns the cursor and the selection of the next poll. The response to an earlier poll must not be published
    /// afterwards, because it lacks the changes of new members.
    pub(super) fn next_poll(&mut self) -> (Cursor, Selection) {
        if self.is_filter_outdated {
            self.is_filter_outdated = false;
            for (subscriber, member) in self.members.all().filter(|(_, member)| member.stage == Stage::Joining) {
                member.stage = Stage::Polled;
                member.known_after = self.head_offset;
                subscriber.wake(self.id.group);
            }

            let polled = self.members.all().filter(|(_, member)| member.stage == Stage::Polled);
            self.polled_keys = polled.map(|(subscriber, _)| subscriber.selection).collect();
        }
        (self.head, Selection::Filter(Box::new(self.polled_keys.clone())))
    }

    /// Records the response to the last poll, and wakes the members that it concerns.
    ///
    /// Fails with `Compacted` if the offsets are used up. That error makes the watches start a new subscription.
    pub(super) fn publish(&mut self, page: &Arc<WatchPage>, intents: Option<Vec<Intent>>) -> Result<(), RequestError> {
        let group = self.id.group;
        let Some(reached) = self.offsets.record(page.reached) else {
            let kept_after = page.reached.position.index;
            return Err(RequestError::Compacted { group, after: self.head.position, kept_after });
        };

        // A split concerns every member, whatever it selects.
        self.wake_selecting_members(page);
        if page.split.is_some() {
            for (subscriber, member) in self.members.all() {
                member.mark_unread(self.head_offset, subscriber, group);
            }
        }
        for subscriber in std::mem::take(&mut self.ahead) {
            subscriber.wake(group);
        }

        self.head_offset = reached;
        self.append(page);
        if let Some((fresh_as_of, intents)) = page.origin.fresh_as_of.zip(intents) {
            self.proofs.record(fresh_as_of, &self.polled_keys, &intents);
        }
        Ok(())
    }

    /// Wakes the members that select a key of the next page. Those that select too much become bulk watches.
    fn wake_selecting_members(&mut self, page: &WatchPage) {
        // Members are indexed by the hash of their selection. Sum the size of the changes for each hash.
        let mut bytes_by_hash = BTreeMap::<u32, usize>::new();
        for change in &page.changes {
            for hash in self.polled_keys.hashes_of(&change.key) {
                *bytes_by_hash.entry(hash).or_default() += memory_of(change);
            }
        }

        // The members then have unread changes after the old head.
        for (hash, bytes) in bytes_by_hash {
            let delays_others = bytes >= BULK_BYTES && page.is_behind() && !self.id.is_bulk;
            for (subscriber, member) in self.members.with_hash(hash) {
                member.mark_unread(self.head_offset, subscriber, self.id.group);
                if member.stage == Stage::Polled && delays_others {
                    member.stage = Stage::Bulk;
                    self.is_filter_outdated = true;
                }
            }
        }
    }

    /// Advances the head to the end of `page`.
    fn append(&mut self, page: &Arc<WatchPage>) {
        // Forget the pages that the cache has dropped.
        while let Some((reached, oldest)) = self.pages.front()
            && oldest.strong_count() == 0
        {
            self.kept_after = *reached;
            self.pages.pop_front();
        }
        if self.pages.capacity() > 4 * self.pages.len() {
            self.pages.shrink_to_fit();
        }

        if !page.changes.is_empty() || page.split.is_some() {
            self.pages.push_back((page.reached, Arc::downgrade(page)));
        }
        self.head = page.reached;
        self.origin = page.origin;
    }

    /// Ends the subscription, and wakes all members.
    pub(super) fn fail(&mut self, error: RequestError) {
        self.failure = Some(error);
        self.members.all().for_each(|(subscriber, _)| subscriber.wake(self.id.group));
    }

    /// Returns about `max_bytes` of a member's changes after `cursor`, if `reserve` grants their size.
    ///
    /// After `Behind` and `NeedsMemory`, the member must read again without a wake-up.
    pub(super) fn read(
        &mut self,
        subscriber: &Arc<Subscriber>,
        cursor: Cursor,
        selection: &Selection,
        max_bytes: usize,
        reserve: impl FnOnce(usize) -> bool,
    ) -> Lookup {
        // Collect the changes, and reserve their memory before the member's cursors change.
        let start = match self.start_of_read(subscriber, cursor) {
            Ok(start) => start,
            Err(lookup) => return *lookup,
        };
        let Some((mut page, bytes)) = self.selected_changes(start, selection, max_bytes) else {
            return Lookup::Behind(start);
        };
        if bytes > 0 && !reserve(bytes) {
            return Lookup::NeedsMemory(bytes);
        }

        // A member that has not reached the end must read again, also to learn of a failure.
        let member = self.members.get(subscriber);
        member.known_after = self.offsets.record(page.reached).expect("a published page has an offset");
        member.unread_after = None;
        if page.reached != self.head || self.failure.is_some() {
            member.unread_after = Some(member.known_after);
            subscriber.wake(self.id.group);
        }
        page.origin.proven = self.age_of(subscriber).proven;
        Lookup::Page(page)
    }

    /// Returns the cursor after which the pages can have changes for a member, or the reason why they cannot serve it.
    fn start_of_read(&mut self, subscriber: &Arc<Subscriber>, cursor: Cursor) -> Result<Cursor, Box<Lookup>> {
        let member = self.members.get(subscriber);
        let known_after = self.offsets.cursor(member.known_after);
        let unread_after = self.offsets.cursor(member.unread_after.unwrap_or(self.head_offset));

        // Two positions of one epoch belong to one history. Only a replica can compare other positions.
        let is_same_history = cursor == known_after || cursor.position.epoch == self.head.position.epoch;
        let covers_cursor = member.stage != Stage::Joining
            && is_same_history
            && (rank(known_after)..=rank(self.head)).contains(&rank(cursor));
        let start = std::cmp::max_by_key(cursor, unread_after, |cursor| rank(*cursor));
        let is_ahead = (cursor.position.epoch, rank(cursor)) > (self.head.position.epoch, rank(self.head));

        // Decide by the state of the subscription first, and then by the stage of the member.
        let lookup = match (&self.failure, member.stage) {
            // The pages can contain lost changes.
            (Some(error @ RequestError::HistoryLost { .. }), _) => Lookup::Failed(error.clone()),
            (Some(error), _) if !covers_cursor || cursor == self.head => Lookup::Failed(error.clone()),
            (_, Stage::Joining) => Lookup::Joining,
            // A bulk watch first skips what the pages prove to be empty, and then changes its subscription.
            (_, Stage::Bulk) if covers_cursor && start != cursor => Lookup::Behind(start),
            (_, Stage::Bulk) => Lookup::Bulk,
            (_, Stage::Polled) if covers_cursor => return Ok(start),
            (_, Stage::Polled) if is_ahead => {
                member.known_after = self.head_offset;
                member.unread_after = None;
                self.ahead.push(subscriber.clone());
                Lookup::Ahead
            }
            (_, Stage::Polled) => Lookup::Behind(cursor),
        };
        Err(Box::new(lookup))
    }

    /// Returns the selected changes after `start`, and their size. Returns `None` if the cache has dropped a page.
    fn selected_changes(&self, start: Cursor, selection: &Selection, max_bytes: usize) -> Option<(WatchPage, usize)> {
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

            // The result ends only at the end of a page, because only such a cursor has an offset.
            examined += page.changes.len();
            if page.split.is_some() || bytes >= max_bytes || examined >= EXAMINED_MAX {
                let origin = Origin { applied: self.origin.applied, ..page.origin };
                let split = page.split.clone();
                return Some((WatchPage { changes, reached: page.reached, split, origin, intents: None }, bytes));
            }
        }
        Some((WatchPage { changes, reached: self.head, split: None, origin: self.origin, intents: None }, bytes))
    }
}

#[cfg(test)]
mod tests;
