//! Turns the pages of one group into messages to the client, and keeps the watch token equal to their sum.
//!
//! A page ends at the entry that settles a split. One message then passes that entry and adds the child to the token.
//!
//! The *token* has the watch's position in each group, from which a client can resume. To save memory, the router's
//! copy omits the *idle* groups, whose cursors are in the shared subscriptions. A message carries either the new
//! position of one group, or the whole token.

use super::Watch;
use super::fan_out::{FanOut, Lookup};
use super::output::QueuedMessage;
use super::poll::{GroupReader, Origin, PAGE_BYTES_MAX, WATCH_PAGE_BYTES, WatchPage};
use super::proofs::GroupAge;
use crate::timers::WATCH_SHORT_WAIT;
use fulcrum_api::watch_token::WatchToken;
use fulcrum_api::wire::types::micros;
use fulcrum_api::wire::v1;
use fulcrum_server::pools::{Account, Charge};
use fulcrum_types::{Change, ChangeKind, Cursor, GroupId, LogPosition, Mono, RequestError, Split, WatchPosition};
use std::collections::btree_map::Entry;
use std::time::Duration;

/// The memory of each group in a message with the whole token.
pub(super) const TOKEN_GROUP_BYTES: usize = 192;
/// A poll asks for a page of twice the size only while the router watches at most this many groups.
const DOUBLE_PAGES_GROUPS_MAX: u32 = 250;

impl Watch {
    /// Sends the whole token to the client, and returns its groups.
    pub(super) async fn send_token(&self) -> Vec<GroupId> {
        self.update_token(|token| token.groups.keys().copied().collect()).await
    }

    /// Applies `update` to the whole token, and sends it to the client. Returns the groups that `update` returns.
    pub(super) async fn update_token(&self, update: impl FnOnce(&mut WatchToken) -> Vec<GroupId>) -> Vec<GroupId> {
        // Reserve the memory and a place in the queue first, because both can wait. The rest runs under the token's
        // lock.
        let groups = self.output.token().groups.len().max(self.memberships.groups().len());
        // This fails only if the connection is closing.
        let reserved = self.reserve_response(groups * TOKEN_GROUP_BYTES).await.unwrap_or_default();
        let permit = self.output.reserve().await;

        // The token is whole only with the cursors of the idle groups.
        let mut token = self.output.token();
        let mut idle = self.memberships.groups();
        idle.retain(|group| !token.groups.contains_key(group));
        // Only an idle group has a proof here.
        let mut proven = token.groups.is_empty().then(|| self.watches.dispatch.now());
        for &group in &idle {
            let read = |fan_out: &mut FanOut, member: &_| (fan_out.cursor_of(member), fan_out.age_of(member));
            let found = self.memberships.with(group, read);
            token.groups.extend(found.map(|(cursor, _)| (group, WatchPosition::at(cursor))));
            proven = proven.min(found.and_then(|(_, age)| age.proven));
        }

        let groups = update(&mut token);
        let response = v1::WatchResponse {
            start: Some(token.clone().into()),
            staleness_us: self.staleness_us(proven),
            current_complete: self.output.is_current_complete(&token),
            ..v1::WatchResponse::default()
        };
        permit.send(QueuedMessage::new(response, reserved));

        // A group that has left the token would otherwise count as idle.
        self.memberships.leave(|group| !token.groups.contains_key(&group));
        self.lag.retain(|group| token.groups.contains_key(&group));
        token.groups.retain(|group, _| idle.binary_search(group).is_err());
        groups
    }

    fn staleness_us(&self, proven: Option<Mono>) -> Option<u64> {
        proven.map(|proven| micros(self.watches.dispatch.now().since(proven)))
    }

    /// Copies the cursor of an idle group from its subscription to `token`. Returns whether the group was idle.
    pub(super) fn restore_cursor(&self, token: &mut WatchToken, group: GroupId) -> bool {
        let Entry::Vacant(position) = token.groups.entry(group) else { return false };
        let Some(cursor) = self.memberships.with(group, FanOut::cursor_of) else { return false };
        position.insert(WatchPosition::at(cursor));
        true
    }

    /// Updates the lag of a group in which the watch has sent all changes up to `reached`.
    pub(super) fn update_lag(&self, group: GroupId, reached: Cursor, origin: &Origin) {
        if origin.is_after(reached) {
            self.lag.set(group, origin.instant_of(origin.time));
        } else {
            self.lag.end(Some(group));
        }
    }

    /// Waits for the memory of a message.
    pub(super) async fn reserve_response(&self, bytes: usize) -> Result<Charge, RequestError> {
        let account = Account::current();
        match account.try_reserve_response(bytes) {
            Some(charge) => Ok(charge),
            None => self.watches.reservations.run(self.keyspace.id, 1, || account.reserve_response(bytes)).await,
        }
    }
}

/// The part of a watch that follows one group.
pub(super) struct GroupWatcher<'a> {
    pub(super) watch: &'a Watch,
    pub(super) group: GroupId,
    pub(super) position: WatchPosition,
    /// The memory of the next message, if its changes come from a subscription.
    pub(super) reserved: Charge,
    /// Size limit of a page of current values. A page of changes can be twice as large.
    pub(super) page_bytes: usize,
}

/// An entry that has settled a split.
pub(super) struct SplitEntry {
    position: LogPosition,
    split: Box<Split>,
}

/// The result of [`GroupWatcher::step`].
pub(super) enum StepOutcome {
    /// The watch continues in these groups.
    Continue(Vec<GroupId>),
    /// The watch continues in the same group. A subscription can start from this response.
    Polled(GroupId, Origin),
}

impl<'a> GroupWatcher<'a> {
    /// Starts at the group's position in the token.
    pub(super) fn new(watch: &'a Watch, group: GroupId) -> Self {
        let position = watch.output.token().groups.get(&group).cloned().unwrap_or_default();
        Self { watch, group, position, reserved: Charge::default(), page_bytes: PAGE_BYTES_MAX }
    }

    /// Reads one page of current values or of changes from the group, and sends it.
    pub(super) async fn step(mut self) -> Result<StepOutcome, RequestError> {
        let (split_entry, outcome) = match self.next_page().await? {
            Some(page) => (self.load(page).await?, StepOutcome::Continue(vec![self.group])),
            None => {
                let page = self.catch_up().await?;
                let outcome = StepOutcome::Polled(self.group, page.origin);
                (self.deliver(page).await, outcome)
            }
        };

        match split_entry {
            Some(split_entry) => Ok(StepOutcome::Continue(self.pass_split(split_entry).await)),
            None => Ok(outcome),
        }
    }

    /// Polls without waiting. If that achieves little, a second poll gives the node time to search or apply more.
    async fn catch_up(&mut self) -> Result<WatchPage, RequestError> {
        let page = self.poll(Duration::ZERO).await?;
        let has_caught_up = !page.is_behind() && page.reached != self.position.cursor;
        if !page.changes.is_empty() || has_caught_up {
            return Ok(page);
        }

        self.position.cursor = page.reached;
        self.poll(WATCH_SHORT_WAIT).await
    }

    /// Passes the entry at which a page has ended. Returns the groups in which the watch continues.
    pub(super) async fn pass_split(&self, entry: SplitEntry) -> Vec<GroupId> {
        let pass = |token: &mut WatchToken| {
            let slot = token.slot;
            token.pass_split(self.group, entry.position, &entry.split, slot)
        };
        self.watch.lag.begin(Some(self.group));
        self.watch.update_token(pass).await
    }

    /// Sends the changes of a poll, except those that a later page of current values covers. Returns the entry
    /// of a split, if the poll ended at one. The caller must pass it.
    pub(super) async fn deliver(&mut self, mut page: WatchPage) -> Option<SplitEntry> {
        self.position.cursor = match (&page.split, page.changes.last()) {
            (None, _) => page.reached,
            // The token stays before the entry, so that a resumed watch finds it again.
            (Some(_), Some(last)) => Cursor::behind(last.position),
            (Some(_), None) => self.position.cursor,
        };

        self.watch.passed.note(&page.changes);
        if !self.position.loading.is_empty() {
            page.changes.retain(|change| self.is_needed_during_load(change));
        }

        if page.split.is_some() {
            // A router that resumes the token must know the child, at least from its plan.
            let newest = page.origin.map_version.max(self.watch.watches.dispatch.table.view().map.version());
            let token = &mut self.watch.output.token();
            token.map_version = token.map_version.max(newest);
        }

        if page.split.is_none() || !page.changes.is_empty() {
            self.send(Vec::new(), page.changes, page.origin).await;
        }
        page.split.map(|split| SplitEntry { position: page.reached.position, split })
    }

    /// Whether the client needs a change although current values are still to come.
    ///
    /// A client can stop within a page, and then holds keys that its token counts as not loaded. A later page replaces
    /// their values, but omits the keys that are gone. A resumed watch therefore sends all deletes and expiries.
    fn is_needed_during_load(&self, change: &Change) -> bool {
        let removes_value = !matches!(change.kind, ChangeKind::Put(_));
        (removes_value && self.watch.is_resumed)
            || self.position.has_loaded(&change.key, self.watch.keyspace.slot_of(&change.key))
    }

    /// Returns the changes after the cursor.
    pub(super) async fn poll(&self, wait: Duration) -> Result<WatchPage, RequestError> {
        // Many watches need the memory more than the speed, and so does a watch that holds a page of current values.
        let watched_groups = self.watch.watches.watched_groups.count();
        let has_memory = self.position.loading.is_empty() && watched_groups <= DOUBLE_PAGES_GROUPS_MAX;
        let max_bytes = if has_memory { 2 * self.page_bytes } else { WATCH_PAGE_BYTES.min(self.page_bytes) };
        self.reader().poll(self.watch.selection.clone(), max_bytes, wait).await
    }

    pub(super) fn reader(&self) -> GroupReader<'a> {
        let Watch { watches, keyspace, .. } = self.watch;
        GroupReader { dispatch: &watches.dispatch, keyspace, group: self.group, cursor: self.position.cursor }
    }

    /// Sends a message to the client. Blocks while the client has not read earlier messages, which limits the speed of
    /// the watch.
    pub(super) async fn send(&mut self, current: Vec<v1::scan_page::Row>, mut changes: Vec<Change>, origin: Origin) {
        match changes.first() {
            Some(oldest) => self.watch.lag.set(self.group, origin.instant_of(oldest.time)),
            None => self.watch.lag.begin(Some(self.group)),
        }

        // The token advances under the same lock under which the message enters the queue.
        let permit = self.watch.output.reserve().await;
        let has_token_shrunk = {
            let token = &mut self.watch.output.token();
            token.map_version = token.map_version.max(origin.map_version);
            self.watch.set_position(token, self.group, &mut self.position);
            let has_dropped = token.drop_included(self.group, &mut changes);

            let current_complete = self.watch.output.is_current_complete(token);
            let response = v1::WatchResponse { current_complete, ..self.message(current, changes, origin) };
            permit.send(QueuedMessage::new(response, std::mem::take(&mut self.reserved)));
            if let Some(ages) = &self.watch.mirror {
                ages.advance(self.group, GroupAge { fresh_as_of: origin.fresh_as_of, proven: self.proof(&origin) });
            }
            has_dropped
        };
        if has_token_shrunk {
            Box::pin(self.watch.send_token()).await;
        }
        self.watch.update_lag(self.group, self.position.cursor, &origin);
    }

    /// Returns the proof of the next message. It needs all current values, and the changes up to the end of the log.
    fn proof(&self, origin: &Origin) -> Option<Mono> {
        origin.proven.filter(|_| self.position.loading.is_empty() && !origin.is_after(self.position.cursor))
    }

    /// Builds a message, and counts its events. `changes` ends with a whole entry, as every page does.
    fn message(&self, current: Vec<v1::scan_page::Row>, mut changes: Vec<Change>, origin: Origin) -> v1::WatchResponse {
        let count = current.len() + changes.len();
        if count > 0 {
            self.watch.watches.dispatch.metrics.watch_sent(&self.watch.keyspace.name, count);
        }
        for last in changes.chunk_by_mut(|a, b| a.position == b.position).filter_map(|entry| entry.last_mut()) {
            last.ends_entry = true;
        }

        v1::WatchResponse {
            start: None,
            group: self.group.0,
            current,
            changes: changes.into_iter().map(Into::into).collect(),
            position: Some(self.position.clone().into()),
            time_ms: origin.time.0,
            staleness_us: self.watch.staleness_us(self.proof(&origin)),
            replica: origin.replica.0,
            map_version: origin.map_version.0,
            current_complete: false,
            ended: false,
        }
    }

    /// Reads from the subscription, and reserves the memory of the changes. Holds no changes while it waits for memory.
    pub(super) async fn read_subscription(&mut self) -> Result<Lookup, RequestError> {
        if !self.position.loading.is_empty() {
            return Ok(Lookup::Behind(self.position.cursor));
        }

        // Usually, the memory is available at once.
        let mut reserved = None;
        let lookup = self.look_up(WATCH_PAGE_BYTES, |bytes| {
            reserved = Account::current().try_reserve_response(bytes);
            reserved.is_some()
        });
        self.reserved = reserved.unwrap_or_default();
        let bytes = match lookup {
            Lookup::NeedsMemory(bytes) => bytes,
            lookup => return Ok(lookup),
        };

        // Wait for the memory, and then read no more than it covers.
        self.watch.lag.begin(Some(self.group));
        self.reserved = self.watch.reserve_response(bytes).await?;
        Ok(self.look_up(bytes, |_| true))
    }

    /// Calls [`FanOut::read`]. A watch without a subscription is behind.
    fn look_up(&self, max_bytes: usize, reserve: impl FnOnce(usize) -> bool) -> Lookup {
        let Watch { memberships, selection, .. } = self.watch;
        let cursor = self.position.cursor;
        memberships
            .with(self.group, |fan_out, _| fan_out.read(&memberships.subscriber, cursor, selection, max_bytes, reserve))
            .unwrap_or(Lookup::Behind(cursor))
    }
}
