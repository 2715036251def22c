//! Watches that end at a snapshot.
//!
//! **Guarantee.** The watch reports exactly the changes after its start that the snapshot contains.
//!
//! **Protocol.** The watch reads the log of each group through its pause. It then searches the later entries for two
//! things that precede the cut:
//!
//! - the resolves of the transactions that had committed. Their *late changes* count as further changes of the pause,
//!   so the token never passes an entry that the watch has omitted.
//! - the entry that settles a split whose child is in the cut. Only it tells where the child's log begins.

use super::follow::{GroupWatcher, TOKEN_GROUP_BYTES};
use super::memory::STEP_BYTES;
use super::output::QueuedMessage;
use super::poll::{GroupReader, Resolved, WatchPage};
use super::{Watch, start};
use crate::cuts::{decode_with_map, owners_at};
use crate::dispatch::Dispatch;
use crate::timers::{WATCH_GROUP_TIMEOUT, WATCH_SHORT_WAIT, WATCH_WAIT};
use fulcrum_api::watch_token::WatchToken;
use fulcrum_api::wire::v1;
use fulcrum_cluster::Keyspace;
use fulcrum_server::listener::StreamEnd;
use fulcrum_types::{
    ChangeKind, Cursor, GroupCut, GroupId, Index, LogPosition, RequestError, Selection, SnapshotToken, Split,
    TransactionId, Version, VersionedValue,
};
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeSet;
use tokio::time::{Instant, sleep};

/// Number of groups that a watch reads at the same time.
const GROUPS_AT_ONCE: usize = 128;
/// Their pages share this size.
const PAGES_BYTES: usize = 8 * 1024 * 1024;
const PAGE_BYTES_MAX: usize = 1024 * 1024;
/// The ordinal of the first late change. No entry has so many changes of its own.
const FIRST_LATE_ORDINAL: u32 = 1 << 30;

/// Returns the snapshot at which a request ends.
pub(super) async fn requested_snapshot(
    dispatch: &Dispatch,
    request: &v1::WatchRequest,
    has_start: bool,
    until: Instant,
) -> Result<Option<SnapshotToken>, RequestError> {
    let reason = match (request.until_snapshot.is_empty(), request.include_renewals, has_start) {
        (true, false, _) => return Ok(None),
        (false, _, true) => return decode_with_map(dispatch, &request.until_snapshot, until).await.map(Some),
        (true, true, _) => "`include_renewals` needs `until_snapshot`",
        (false, _, false) => "a watch that ends at a snapshot needs a start; set `from` or `after_snapshot`",
    };
    Err(RequestError::Invalid { reason: reason.into() })
}

/// Returns the further memory of a watch of so many groups that ends at `snapshot`.
pub(super) fn memory_for(snapshot: &SnapshotToken, groups: usize) -> usize {
    let committed: usize = snapshot.groups.values().map(|cut| size_of_val(cut.committed.as_slice())).sum();
    groups * TOKEN_GROUP_BYTES + groups.min(GROUPS_AT_ONCE) * STEP_BYTES + 3 * committed
}

fn starts_too_late() -> RequestError {
    let reason = "the watch starts after its end, or among its current values; end it at a later snapshot".into();
    RequestError::Invalid { reason }
}

/// Where a watch ends.
pub(super) struct WatchEnd {
    /// It has only the groups that own selected keys, and their ancestors.
    snapshot: SnapshotToken,
    includes_renewals: bool,
}

impl WatchEnd {
    pub(super) fn new(
        mut snapshot: SnapshotToken,
        start: &WatchToken,
        keyspace: &Keyspace,
        selection: &Selection,
        includes_renewals: bool,
    ) -> Result<Self, RequestError> {
        owners_at(&snapshot, keyspace)?;
        let owners = start::owners(keyspace, selection).into_iter();
        let needed = BTreeSet::from_iter(owners.flat_map(|owner| keyspace.scaling.lineage(owner)));
        snapshot.groups.retain(|group, cut| needed.contains(group) && cut.position.index > Index::ZERO);

        let order = |position: LogPosition| (position.epoch, position.index);
        let precedes_end =
            |group, at: Cursor| snapshot.groups.get(group).is_some_and(|cut| order(at.position) <= order(cut.position));
        if start.is_loading() || !start.groups.iter().all(|(group, at)| precedes_end(group, at.cursor)) {
            return Err(starts_too_late());
        }
        Ok(Self { snapshot, includes_renewals })
    }

    /// An end on the way of a watch, which continues afterwards. No position may precede the watch's cursor.
    pub(super) fn at(snapshot: SnapshotToken) -> Self {
        Self { snapshot, includes_renewals: false }
    }

    /// Follows each group through its pause. Returns false if the end has the child of a split that is not settled.
    pub(super) async fn reach<'a>(&'a self, watch: &'a Watch) -> Result<bool, RequestError> {
        let groups = watch.output.token().groups.keys().copied().collect();
        let step = |mut group: BoundedGroup<'a>| async move { Ok(group.reach_pause().await?.unwrap_or_default()) };
        self.run_groups(watch, groups, step).await?;
        Ok(watch.output.token().groups.len() == self.snapshot.groups.len())
    }

    /// Sends the late changes of a watch that has reached the pauses. The caller must then send the whole token.
    pub(super) async fn send_late_changes(&self, watch: &Watch) -> Result<(), RequestError> {
        let groups = self.snapshot.groups.keys().copied().collect();
        self.run_groups(watch, groups, BoundedGroup::pass_late_changes).await
    }

    /// Runs a step in each of the `waiting` groups, and in the groups that a step returns.
    async fn run_groups<'a, F: Future<Output = Result<Vec<GroupId>, RequestError>>>(
        &'a self,
        watch: &'a Watch,
        mut waiting: Vec<GroupId>,
        step: fn(BoundedGroup<'a>) -> F,
    ) -> Result<(), RequestError> {
        let mut running = FuturesUnordered::new();
        loop {
            while running.len() < GROUPS_AT_ONCE
                && let Some(group) = waiting.pop()
            {
                let cut = self.snapshot.groups.get(&group).ok_or_else(starts_too_late)?;
                let watcher = GroupWatcher::new(watch, group);
                running.push(step(BoundedGroup { watcher, end: self, cut, reported: Vec::new() }));
            }
            let Some(next) = running.next().await else { return Ok(()) };
            waiting.extend(next?);
        }
    }

    /// Sends all messages of the watch. Returns `None` unless its stream must end earlier.
    pub(super) async fn follow(&self, watch: &Watch) -> Result<Option<StreamEnd>, RequestError> {
        tokio::select! {
            sent = self.send_all(watch) => sent.map(|()| None),
            end = watch.retirement.stream_end() => Ok(Some(end)),
        }
    }

    async fn send_all(&self, watch: &Watch) -> Result<(), RequestError> {
        let groups = watch.send_token().await;
        self.run_groups(watch, groups, BoundedGroup::follow).await?;

        let reached = watch.output.token().clone();
        let memory = watch.reserve_response(reached.groups.len() * TOKEN_GROUP_BYTES).await?;
        let mut token = WatchToken::after(&self.snapshot, reached.groups.keys().copied());
        token.slot = reached.slot;

        let start = Some(token.into());
        let last = v1::WatchResponse { start, current_complete: true, ended: true, ..Default::default() };
        watch.output.reserve().await.send(QueuedMessage::new(last, memory));
        Ok(())
    }
}

/// Follows one group to its cut.
struct BoundedGroup<'a> {
    watcher: GroupWatcher<'a>,
    end: &'a WatchEnd,
    cut: &'a GroupCut,
    /// The committed intents whose late changes the client has.
    reported: Vec<Version>,
}

impl BoundedGroup<'_> {
    /// Ends at the cut or at a split. Returns the groups in which the watch continues.
    async fn follow(mut self) -> Result<Vec<GroupId>, RequestError> {
        if let Some(groups) = self.reach_pause().await? {
            return Ok(groups);
        }

        let splits = self.search_after_pause().await?;
        self.watcher.watch.lag.end(Some(self.watcher.group));
        if splits.is_empty() {
            return Ok(Vec::new());
        }
        Ok(self.watcher.watch.update_token(|token| self.add_children(token, &splits)).await)
    }

    /// Sends the late changes, and lets the router's copy of the token continue after the pause without them.
    async fn pass_late_changes(mut self) -> Result<Vec<GroupId>, RequestError> {
        let group = self.watcher.group;
        self.search_after_pause().await?;

        let token = &mut self.watcher.watch.output.token();
        token.groups.entry(group).and_modify(|position| position.cursor = Cursor::behind(self.cut.position));
        token.included.extend(self.reported.iter().map(|version| (group, *version)));
        Ok(Vec::new())
    }

    /// Sends the changes through the pause. If it ends at a split, returns the groups in which the watch continues.
    async fn reach_pause(&mut self) -> Result<Option<Vec<GroupId>>, RequestError> {
        let pause = self.cut.position;
        let began = Instant::now();
        while !self.has_passed_pause() {
            let (mut page, resolved) = self.next_page(self.watcher.position.cursor, pause.index).await?;
            // An `async` failover has lost the start or the end of the watch.
            let reached = page.reached.position;
            if reached != pause && (reached.index >= pause.index || reached.epoch > pause.epoch) {
                return Err(RequestError::HistoryLost { group: self.watcher.group, seen: pause });
            }

            // Only a lagging replica lacks the pause, or else the snapshot is forged.
            if reached != pause && page.split.is_none() && !page.is_behind() {
                sleep(began.elapsed().clamp(WATCH_SHORT_WAIT, WATCH_WAIT)).await;
            }

            let included = transactions(resolved, |version| self.is_in_start(version));
            page.changes.retain(|change| change.transaction.is_none_or(|id| !included.contains(&id)));
            if let Some(split_entry) = self.watcher.deliver(page).await {
                return Ok(Some(self.watcher.pass_split(split_entry).await));
            }
        }
        Ok(None)
    }

    fn has_passed_pause(&self) -> bool {
        let Cursor { position, part } = self.watcher.position.cursor;
        position == self.cut.position && part.is_none_or(|part| part >= FIRST_LATE_ORDINAL)
    }

    /// Whether the snapshot at the start of the watch contains these intents.
    fn is_in_start(&self, version: Version) -> bool {
        self.watcher.watch.output.token().included.contains(&(self.watcher.group, version))
    }

    /// Sends the late changes, and returns the late splits.
    async fn search_after_pause(&mut self) -> Result<Vec<Split>, RequestError> {
        let mut unresolved = BTreeSet::from_iter(self.cut.committed.iter().copied());
        unresolved.retain(|version| !self.is_in_start(*version));
        let children = self.missing_children();

        let mut waits_since = Instant::now();
        let mut cursor = Cursor::behind(self.cut.position);
        let mut ordinal = FIRST_LATE_ORDINAL;
        let mut splits = Vec::new();
        while !unresolved.is_empty() || splits.len() < children.len() {
            let (mut page, resolved) = self.next_page(cursor, Index(u64::MAX)).await?;
            let late = transactions(resolved, |version| unresolved.remove(&version));
            let must_wait = late.is_empty() && page.split.is_none() && !page.is_behind();

            cursor = page.reached;
            splits.extend(page.split.take().filter(|split| children.contains(&split.child)).map(|split| *split));
            page.changes.retain(|change| change.transaction.is_some_and(|id| late.contains(&id)));
            self.send_late(page, &mut ordinal).await;
            if must_wait {
                self.wait(waits_since).await?;
            } else if !late.is_empty() {
                waits_since = Instant::now();
            }
        }
        Ok(splits)
    }

    /// Numbers late changes from `ordinal` on, and sends those that the client lacks.
    async fn send_late(&mut self, mut page: WatchPage, ordinal: &mut u32) {
        let position = self.cut.position;
        for change in &mut page.changes {
            if let ChangeKind::Put(VersionedValue { version, .. }) | ChangeKind::Delete { version } = change.kind {
                self.reported.push(version);
            }
            change.position = position;
            change.ordinal = *ordinal;
            *ordinal += 1;
        }

        let sent = self.watcher.position.cursor.part.unwrap_or(0);
        page.changes.retain(|change| change.ordinal >= sent);
        if !page.changes.is_empty() {
            self.watcher.position.cursor = Cursor { position, part: Some(*ordinal) };
            self.watcher.send(Vec::new(), page.changes, page.origin).await;
        }
    }

    /// The children of this group that are in the cut, but not in the token.
    fn missing_children(&self) -> Vec<GroupId> {
        let Watch { keyspace, output, .. } = self.watcher.watch;
        let children = keyspace.scaling.parents.iter().filter(|(_, parent)| **parent == self.watcher.group);
        let in_cut = children.map(|(child, _)| *child).filter(|child| self.end.snapshot.groups.contains_key(child));
        in_cut.filter(|child| !output.token().groups.contains_key(child)).collect()
    }

    /// Passes splits without advancing the parent. Returns their children.
    fn add_children(&self, token: &mut WatchToken, splits: &[Split]) -> Vec<GroupId> {
        let parent = self.watcher.group;
        let slot = token.slot;
        for split in splits {
            token.pass_split(parent, self.cut.position, split, slot);
        }

        token.groups.entry(parent).and_modify(|position| position.clone_from(&self.watcher.position));
        token.map_version = token.map_version.max(self.end.snapshot.map_version);
        splits.iter().map(|split| split.child).collect()
    }

    /// Returns a page that advances the cursor, unless that is already at the entry `last`.
    async fn next_page(&self, cursor: Cursor, last: Index) -> Result<(WatchPage, Resolved), RequestError> {
        let Watch { watches, keyspace, selection, .. } = self.watcher.watch;
        let max_bytes = (PAGES_BYTES / self.end.snapshot.groups.len().min(GROUPS_AT_ONCE)).min(PAGE_BYTES_MAX);
        let reader = GroupReader { cursor, ..self.watcher.reader() };

        let waits_since = Instant::now();
        loop {
            let poll = || reader.poll_through(selection.clone(), max_bytes, last);
            let (mut page, resolved) = watches.reads.run(keyspace.id, 1, poll).await?;
            if page.reached != cursor || cursor.position.index >= last {
                if !self.end.includes_renewals {
                    page.changes.retain(|change| !matches!(change.kind, ChangeKind::Renew { .. }));
                }
                return Ok((page, resolved));
            }
            self.wait(waits_since).await?;
        }
    }

    /// Gives the group time to apply more. An entry never comes if an operator has aborted its transaction.
    async fn wait(&self, waits_since: Instant) -> Result<(), RequestError> {
        if waits_since.elapsed() >= WATCH_GROUP_TIMEOUT {
            return Err(RequestError::SnapshotLost { group: self.watcher.group });
        }
        sleep(waits_since.elapsed().clamp(WATCH_SHORT_WAIT, WATCH_WAIT)).await;
        Ok(())
    }
}

/// Returns the resolved transactions whose intents `selects` accepts.
fn transactions(resolved: Resolved, mut selects: impl FnMut(Version) -> bool) -> BTreeSet<TransactionId> {
    resolved.into_iter().filter(|(version, _)| selects(*version)).map(|(_, id)| id).collect()
}
