//! The task of one watch. It sleeps until a subscription wakes it, or until it must report progress.
//!
//! The watch reads from a group itself only to load current values, or to catch up with the subscription. Each such
//! *step* is a task of its own, so an unavailable group does not delay the others.
//!
//! A group is *idle* once the watch has sent what it last read from the subscription. Only the subscription then stores
//! the cursor, in a few bytes. All other groups are *active*, and have their positions in the watch's token.
//!
//! A *subscription* is the sequence of polls to a group that all watches of the router share.
//!
//! | state of a group | event | next state |
//! | --- | --- | --- |
//! | idle | the subscription wakes the watch, or a report is due | active |
//! | active | the subscription has provided the next page | idle |
//! | active | the subscription cannot provide it, so a step is queued | active and paused |
//! | active | the page ends at a split | active, and so is the child |
//! | active and paused | the step has ended | active |

use super::Watch;
use super::fan_out::{FanOut, Lookup, SubscriptionId};
use super::follow::{GroupWatcher, StepOutcome};
use super::members::MEMBER_BYTES;
use super::poll::{Origin, PAGE_BYTES_MAX, WATCH_PAGE_BYTES, WatchPage};
use super::progress::{PROGRESS_MIN, next_report};
use crate::timers::WATCH_STALENESS_MAX;
use fulcrum_server::listener::StreamEnd;
use fulcrum_server::pools::{Account, Awaits, Charge};
use fulcrum_types::{Cursor, GroupId, RequestError};
use futures::FutureExt;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// Memory of an idle watch without its call, and the memory for each of its groups.
const WATCH_BYTES: usize = 3 * 1024;
const GROUP_BYTES: usize = MEMBER_BYTES + size_of::<usize>();
/// Further memory of an active group. [`WATCH_BYTES`] includes the first groups, because a map has room for them.
const ACTIVE_GROUP_BYTES: usize = 160;
const ACTIVE_INCLUDED: usize = 8;
/// Memory of a transaction that the token lists as included in a snapshot.
pub(super) const INCLUDED_TRANSACTION_BYTES: usize = 32;
/// Memory of a step without its responses.
pub(super) const STEP_BYTES: usize = 4 * 1024;
/// The sum of the page limits of all concurrent steps. A step with a page of current values needs more memory for its
/// changes before it can send the page, so the pages alone must not use up the memory of the call.
const STEPS_BYTES: usize = 8 * PAGE_BYTES_MAX;
/// While the router watches at least this many groups, each step has the largest page limit, so that few steps run.
const WHOLE_PAGES_GROUPS_MIN: u32 = 5_000;
/// Pages of current values share those bytes down to this size. Each further step of a group doubles its page.
const PAGE_BYTES_MIN: usize = 32 * 1024;

/// Returns the memory of a watch of so many groups, of which some are active.
pub(super) fn memory_for(groups: usize, active: usize) -> usize {
    WATCH_BYTES + groups * GROUP_BYTES + active.saturating_sub(ACTIVE_INCLUDED) * ACTIVE_GROUP_BYTES
}

/// A group whose position is in the token of the watch.
#[derive(Default)]
struct ActiveGroup {
    /// Set while a step waits or runs.
    is_paused: bool,
    /// Whether the watch needs the bulk subscription of this group.
    is_bulk: bool,
    /// The least size of its next page.
    page_bytes: u32,
}

/// Why a watch reads from a subscription.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadReason {
    /// The group may have changes for the watch.
    Wakeup,
    /// The watch collects its new cursors for one message with the whole token.
    Token,
    /// The client needs a message, even if the cursor has not advanced.
    Keepalive,
}

/// The state that only the task of a watch uses.
pub(super) struct WatchTask {
    watch: Arc<Watch>,
    active: BTreeMap<GroupId, ActiveGroup>,
    /// The number of idle groups.
    idle_groups: usize,
    /// How many groups this watch has added to the router's count of watched groups.
    counted_groups: usize,
    /// Whether a cursor has advanced without a message.
    is_token_due: bool,
    /// Holds the permits that limit how many watches open at once. Dropped when few groups are still active.
    opening: Option<oneshot::Sender<()>>,
    /// Each returns the size of its page, which counts in `steps_bytes`.
    steps: JoinSet<(usize, Result<StepOutcome, RequestError>)>,
    steps_bytes: usize,
    /// The steps that have not started, each with the cursor after which it reads.
    waiting_steps: VecDeque<(GroupId, Cursor)>,
    /// The memory that the watch has charged to its connection. See [`memory_for`].
    memory: Charge,
}

impl Drop for WatchTask {
    fn drop(&mut self) {
        self.set_counted_groups(0);
    }
}

impl WatchTask {
    pub(super) fn new(watch: Arc<Watch>, memory: Charge, opening: Option<oneshot::Sender<()>>) -> Self {
        Self {
            watch,
            active: BTreeMap::new(),
            idle_groups: 0,
            counted_groups: 0,
            is_token_due: false,
            opening,
            steps: JoinSet::new(),
            steps_bytes: 0,
            waiting_steps: VecDeque::new(),
            memory,
        }
    }

    /// Follows all groups until one of them fails, or until the stream must end. Does not return when the client
    /// disconnects: the caller must detect that.
    ///
    /// The futures of all work are boxed, so that an idle watch does not hold their memory.
    pub(super) async fn follow(&mut self) -> Result<StreamEnd, RequestError> {
        // All groups are active at first, and the first message has their positions.
        let groups = self.watch.output.token().groups.len();
        self.memory.renew(memory_for(groups, groups), Awaits::Cluster);
        let all = Box::pin(self.watch.send_token()).await;
        self.resume(all);

        let mut report_at = Instant::now() + PROGRESS_MIN;
        loop {
            self.start_steps();
            self.account_for_groups();
            let may_activate = self.may_activate();
            let accepts = |group: &GroupId| may_activate || self.active.contains_key(group);

            tokio::select! {
                group = self.watch.memberships.subscriber.next_wakeup(accepts) => {
                    Box::pin(self.advance(group, ReadReason::Wakeup)).await?;
                }
                Some(joined) = self.steps.join_next() => {
                    let (page_bytes, outcome) =
                        joined.map_err(|error| RequestError::Stopped { reason: error.to_string() })?;
                    self.steps_bytes -= page_bytes;
                    self.end_step(outcome?);
                }
                () = sleep_until(report_at) => {
                    let interval = Box::pin(self.report_progress()).await?;
                    report_at = next_report(interval, self.counted_groups);
                }
                // The client resumes on another connection. With a new token, its router has little log to search.
                end = self.watch.retirement.stream_end() => return Box::pin(self.report_progress()).await.map(|_| end),
            }
        }
    }

    /// Continues in `groups`, at their positions in the token. Groups may have joined or left the token.
    fn resume(&mut self, groups: Vec<GroupId>) {
        let token = &self.watch.output.token();
        for group in groups {
            self.active.entry(group).or_default().is_paused = false;
            self.watch.memberships.subscriber.wake(group);
        }
        self.active.retain(|group, _| token.groups.contains_key(group));
    }

    /// Updates the metric, the charge and the permits after groups have joined, left or become idle.
    fn account_for_groups(&mut self) {
        let groups = self.active.len() + self.idle_groups;
        if groups != self.counted_groups {
            self.set_counted_groups(groups);
        }

        let included = self.watch.output.token().included.len();
        let bytes = memory_for(groups, self.active.len()) + included * INCLUDED_TRANSACTION_BYTES;
        if bytes != self.memory.bytes() {
            self.memory.renew(bytes, Awaits::Cluster);
        }

        if self.active.len() <= ACTIVE_INCLUDED {
            self.opening = None;
            self.waiting_steps.shrink_to_fit();
        }
    }

    /// Replaces this watch's share of the router's watched groups.
    fn set_counted_groups(&mut self, groups: usize) {
        let change = groups as i64 - self.counted_groups as i64;
        self.counted_groups = groups;
        self.watch.watches.watched_groups.add(change);
    }

    /// Whether idle groups may become active. If the pool of watches is full, the watch finishes its steps first.
    fn may_activate(&self) -> bool {
        self.active.len() < ACTIVE_INCLUDED
            || (self.steps.is_empty() && self.waiting_steps.is_empty())
            || Account::current().admit_watch(0).is_ok()
    }

    /// Makes a group active if it is idle.
    fn activate(&mut self, group: GroupId) {
        let was_idle = self.watch.restore_cursor(&mut self.watch.output.token(), group);
        if was_idle {
            self.active.insert(group, ActiveGroup::default());
            self.idle_groups -= 1;
        }
    }

    /// Makes a group idle. The watch must have sent all changes of its last read from the subscription.
    fn deactivate(&mut self, group: GroupId) {
        self.watch.output.token().groups.remove(&group);
        self.active.remove(&group);
        self.idle_groups += 1;
    }

    /// Joins the group's subscription unless the watch has done so, or has current values to load.
    fn subscribe(&self, group: GroupId, start: Option<Origin>) {
        // The lock keeps a step from removing the group meanwhile.
        let token = &self.watch.output.token();
        if let Some(active) = self.active.get(&group)
            && token.groups.get(&group).is_some_and(|position| position.loading.is_empty())
        {
            let id = SubscriptionId { group, is_bulk: active.is_bulk };
            self.watch.watches.subscriptions.join(id, &self.watch, start);
        }
    }

    /// Sends what the group's subscription has for the watch, or queues a step. Returns whether it sent a page.
    async fn advance(&mut self, group: GroupId, reason: ReadReason) -> Result<bool, RequestError> {
        self.activate(group);
        self.subscribe(group, None);
        let Some(state) = self.active.get_mut(&group).filter(|state| !state.is_paused) else {
            return Ok(false);
        };

        let watch = self.watch.clone();
        let mut watcher = GroupWatcher::new(&watch, group);
        let cursor = watcher.position.cursor;
        let lookup = watcher.read_subscription().await?;

        // The lookup compares the watch's cursor with the changes that the subscription holds.
        match lookup {
            Lookup::Page(page) if must_send(&page, cursor, reason) => {
                if let Some(split_entry) = watcher.deliver(page).await {
                    self.resume(watcher.pass_split(split_entry).await);
                } else {
                    self.deactivate(group);
                }
                return Ok(true);
            }
            Lookup::Page(page) => {
                self.is_token_due |= page.reached != cursor;
                watch.update_lag(group, page.reached, &page.origin);
                self.deactivate(group);
            }
            Lookup::Behind(after) => self.queue_step(group, after),
            // Only a replica can tell whether the cursor exists.
            Lookup::Ahead if reason != ReadReason::Wakeup => self.queue_step(group, cursor),
            Lookup::Ahead | Lookup::Joining | Lookup::NeedsMemory(_) => {}
            // These errors concern the subscription's cursor. That of the watch can still be valid.
            Lookup::Bulk | Lookup::Failed(RequestError::HistoryLost { .. } | RequestError::Compacted { .. }) => {
                state.is_bulk |= matches!(lookup, Lookup::Bulk);
                watch.memberships.leave(|joined| joined == group);
                self.queue_step(group, cursor);
            }
            Lookup::Failed(error) => return Err(error),
        }
        Ok(false)
    }

    /// Reports the position in each group, and returns the interval between reports. A router with many watches
    /// reports one group, and then the whole token if other groups have advanced.
    async fn report_progress(&mut self) -> Result<Duration, RequestError> {
        let interval = self.watch.watches.watched_groups.progress_interval();
        let has_many_watches = interval > PROGRESS_MIN;

        // Visit the idle groups first, and then the active ones.
        let mut reason = ReadReason::Keepalive;
        let mut groups = self.watch.memberships.groups();
        groups.retain(|group| !self.active.contains_key(group));
        groups.extend(self.active.keys());
        for group in groups {
            // An idle group needs no message of its own once the client has got one, or while memory is short. Its
            // cursor then only skips the changes of other keys. That would not end a lag.
            let stays_idle = !self.active.contains_key(&group) && (reason == ReadReason::Token || !self.may_activate());
            if stays_idle && !self.watch.lag.is_behind(group) {
                let has_advanced = self.watch.memberships.with(group, FanOut::skip) == Some(true);
                self.is_token_due |= has_advanced;
                continue;
            }
            let has_sent = self.advance(group, reason).await?;
            if has_sent && has_many_watches {
                reason = ReadReason::Token;
            }
        }

        // One message reports all cursors that have advanced without a message.
        let is_token_due = std::mem::take(&mut self.is_token_due);
        if is_token_due && has_many_watches {
            self.watch.lag.begin(None);
            self.watch.send_token().await;
            self.watch.lag.end(None);
        }
        Ok(interval)
    }

    /// Pauses a group until a step has read its changes after the cursor `after`.
    fn queue_step(&mut self, group: GroupId, after: Cursor) {
        self.active.entry(group).and_modify(|state| state.is_paused = true);
        self.waiting_steps.push_back((group, after));
        self.watch.lag.begin(Some(group));
    }

    /// Starts the steps that have room.
    fn start_steps(&mut self) {
        while let Some(&(group, after)) = self.waiting_steps.front() {
            let page_bytes = self.page_bytes(group);
            if self.steps_bytes + page_bytes > STEPS_BYTES {
                return;
            }

            self.waiting_steps.pop_front();
            self.steps_bytes += page_bytes;
            self.active.entry(group).and_modify(|state| state.page_bytes = 2 * page_bytes as u32);
            let step = run_step(self.watch.clone(), group, after, page_bytes);
            self.steps.spawn(Account::current().scope(step.map(move |outcome| (page_bytes, outcome))));
        }
    }

    /// The size of the page that a group reads next.
    fn page_bytes(&self, group: GroupId) -> usize {
        let least = self.active.get(&group).map_or(0, |state| state.page_bytes as usize);
        let is_loading = self.watch.output.token().groups.get(&group).is_some_and(|at| !at.loading.is_empty());

        // A group that begins with changes can be far behind, and each page then has an entry of any size. Thousands of
        // steps would also need too much memory.
        if (least == 0 && !is_loading) || self.watch.watches.watched_groups.count() >= WHOLE_PAGES_GROUPS_MIN {
            return PAGE_BYTES_MAX;
        }
        (STEPS_BYTES / self.active.len().max(1)).max(least).clamp(PAGE_BYTES_MIN, PAGE_BYTES_MAX)
    }

    /// Resumes the groups of a finished step. A step that has polled its group lets the watch join the subscription.
    fn end_step(&mut self, outcome: StepOutcome) {
        match outcome {
            StepOutcome::Continue(groups) => self.resume(groups),
            StepOutcome::Polled(group, origin) => {
                self.subscribe(group, Some(origin));
                self.resume(vec![group]);
            }
        }
    }
}

/// Whether a page after `cursor` is worth a message to the client.
fn must_send(page: &WatchPage, cursor: Cursor, reason: ReadReason) -> bool {
    if !page.changes.is_empty() || page.split.is_some() {
        return true;
    }
    // A subscription whose group does not respond has no progress to report.
    reason == ReadReason::Keepalive && (page.reached != cursor || page.origin.received.elapsed() < WATCH_STALENESS_MAX)
}

/// Reads one page from the group itself, when the router's limit of such reads allows it.
async fn run_step(
    watch: Arc<Watch>,
    group: GroupId,
    after: Cursor,
    page_bytes: usize,
) -> Result<StepOutcome, RequestError> {
    let step = || async {
        let _memory = Account::current().admit(STEP_BYTES)?;
        let mut watcher = GroupWatcher::new(&watch, group);
        watcher.position.cursor = after;
        watcher.page_bytes = page_bytes;
        watcher.step().await
    };
    watch.watches.reads.run(watch.keyspace.id, 1, step).await
}

impl GroupWatcher<'_> {
    /// Reads from the subscription, and reserves the memory of the changes. Holds no changes while it waits for memory.
    async fn read_subscription(&mut self) -> Result<Lookup, RequestError> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_supported_numbers_of_watches_fit_the_default_memory() {
        let call_with_headers = 3 * 1024 + 256;
        let pool = (256 << 20) / 16 * 6;
        assert!(10_000 * (call_with_headers + memory_for(127, ACTIVE_INCLUDED)) < pool);
        assert!(2_500 * (call_with_headers + memory_for(1_024, ACTIVE_INCLUDED)) < pool);
    }
}
