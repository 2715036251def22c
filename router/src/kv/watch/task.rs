//! The task of one watch. It sleeps until a subscription wakes it, or until it must report progress.
//!
//! A group is *idle* once the watch has sent what it last read from the subscription. Only the subscription then stores
//! the cursor, in a few bytes. All other groups are *active*, and have their positions in the watch's token.
//!
//! A *subscription* is the sequence of polls to a group that all watches of the router share. A [*step*](Steps) is a
//! read of this watch alone.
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
use super::memory::{ACTIVE_INCLUDED, WatchMemory};
use super::poll::{Origin, WatchPage};
use super::progress::{PROGRESS_MIN, next_report};
use super::steps::Steps;
use crate::timers::WATCH_STALENESS_MAX;
use fulcrum_server::listener::StreamEnd;
use fulcrum_server::pools::Account;
use fulcrum_types::{Cursor, GroupId, RequestError};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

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
    /// Whether a cursor has advanced without a message.
    is_token_due: bool,
    steps: Steps,
    memory: WatchMemory,
}

impl WatchTask {
    pub(super) fn new(watch: Arc<Watch>, memory: WatchMemory) -> Self {
        Self { watch, active: BTreeMap::new(), idle_groups: 0, is_token_due: false, steps: Steps::default(), memory }
    }

    /// Follows all groups until one of them fails, or until the stream must end. Does not return when the client
    /// disconnects: the caller must detect that.
    ///
    /// The futures of all work are boxed, so that an idle watch does not hold their memory.
    pub(super) async fn follow(&mut self) -> Result<StreamEnd, RequestError> {
        // All groups are active at first, and the first message has their positions.
        self.memory.charge_start();
        let all = Box::pin(self.watch.send_token()).await;
        self.resume(all);

        let mut report_at = Instant::now() + PROGRESS_MIN;
        loop {
            if self.watch.passed.take_due()
                && let Some(end) = Box::pin(self.complete_load()).await?
            {
                return Ok(end);
            }

            self.start_steps();
            self.memory.update(self.groups(), self.active.len());
            let may_activate = self.may_activate();
            let accepts = |group: &GroupId| may_activate || self.active.contains_key(group);

            tokio::select! {
                group = self.watch.memberships.subscriber.next_wakeup(accepts) => {
                    Box::pin(self.advance(group, ReadReason::Wakeup)).await?;
                }
                Some(outcome) = self.steps.next() => self.end_step(outcome?),
                () = sleep_until(report_at) => {
                    let interval = Box::pin(self.report_progress()).await?;
                    report_at = next_report(interval, self.groups());
                }
                // The client resumes on another connection. With a new token, its router has little log to search.
                end = self.watch.retirement.stream_end() => return Box::pin(self.report_progress()).await.map(|_| end),
            }
        }
    }

    /// Stops following the groups until the client has whole transactions. Returns `None` unless the stream must end.
    async fn complete_load(&mut self) -> Result<Option<StreamEnd>, RequestError> {
        self.steps.cancel().await;
        for group in self.watch.memberships.groups() {
            self.activate(group);
        }
        self.memory.update(self.groups(), self.active.len());

        let groups = tokio::select! {
            groups = self.watch.complete() => groups?,
            end = self.watch.retirement.stream_end() => return Ok(Some(end)),
        };
        self.resume(groups);
        Ok(None)
    }

    fn groups(&self) -> usize {
        self.active.len() + self.idle_groups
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

    /// Whether idle groups may become active. If the pool of watches is full, the watch finishes its steps first.
    fn may_activate(&self) -> bool {
        self.active.len() < ACTIVE_INCLUDED || self.steps.is_empty() || Account::current().admit_watch(0).is_ok()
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
        self.steps.queue(group, after);
        self.watch.lag.begin(Some(group));
    }

    /// Starts the steps that have room. Each further step of a group doubles its page.
    fn start_steps(&mut self) {
        while let Some(group) = self.steps.first_waiting() {
            let least = self.active.get(&group).map_or(0, |state| state.page_bytes as usize);
            let Some(page_bytes) = self.steps.start_first(&self.watch, least, self.active.len()) else { return };
            self.active.entry(group).and_modify(|state| state.page_bytes = 2 * page_bytes as u32);
        }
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
