//! The task of one watch. It sleeps until a subscription wakes it, or until it must report progress.
//!
//! The watch reads from a group itself only to load current values, or to catch up with the subscription. Each such
//! *step* is a task of its own, so an unavailable group does not delay the others.

use super::Watch;
use super::fan_out::{Lookup, Wakeups};
use super::follow::{GroupWatcher, StepOutcome};
use super::poll::{Origin, STALENESS_MAX, WATCH_PAGE_BYTES, WatchPage};
use super::subscription::{Membership, SubscriptionId};
use fulcrum_api::budget::{Account, Awaits, Charge};
use fulcrum_types::{Cursor, GroupId, RequestError, WatchPosition};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// Memory of an idle watch without its call, and the memory for each of its groups.
const WATCH_BYTES: usize = 3 * 1024;
const GROUP_BYTES: usize = 192;
/// Memory of a step without its responses.
const STEP_BYTES: usize = 4 * 1024;
/// Maximum number of concurrent steps. A step with a page of current values needs more memory for its changes before it
/// can send the page, so the pages alone must not use up the memory of the call.
const STEPS_MAX: usize = 8;
/// The interval between reports of progress grows with the watched groups of the router, within these limits.
const PROGRESS_PER_GROUP: Duration = Duration::from_millis(2);
const PROGRESS_MIN: Duration = Duration::from_millis(500);
const PROGRESS_MAX: Duration = Duration::from_secs(10);

/// Returns the memory of an idle watch of so many groups.
pub(super) fn memory_for(groups: usize) -> usize {
    WATCH_BYTES + groups * GROUP_BYTES
}

#[derive(Default)]
struct WatchedGroup {
    membership: Option<Membership>,
    /// Set during a step, and while the group waits for the other group of a slot move.
    is_paused: bool,
    is_bulk: bool,
}

/// Why a watch reads from a subscription.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reason {
    Wakeup,
    /// The watch collects its new cursors for one message with the whole token.
    Token,
    /// The client needs a message, even if the cursor has not advanced.
    Keepalive,
}

pub(super) struct WatchTask {
    watch: Arc<Watch>,
    wakeups: Arc<Wakeups>,
    groups: BTreeMap<GroupId, WatchedGroup>,
    steps: JoinSet<Result<StepOutcome, RequestError>>,
    waiting_steps: VecDeque<(GroupId, Cursor)>,
    memory: Charge,
}

impl Drop for WatchTask {
    fn drop(&mut self) {
        self.watch.service.dispatch.metrics.watched_groups.sub(self.groups.len() as i64);
    }
}

impl WatchTask {
    pub(super) fn new(watch: Arc<Watch>, memory: Charge) -> Self {
        Self {
            watch,
            wakeups: Arc::default(),
            groups: BTreeMap::new(),
            steps: JoinSet::new(),
            waiting_steps: VecDeque::new(),
            memory,
        }
    }

    /// Follows all groups until one of them fails, or until the router stops. Does not return when the client
    /// disconnects: the caller must detect that.
    ///
    /// The futures of all work are boxed, so that an idle watch does not hold their memory.
    pub(super) async fn follow(&mut self) -> Result<(), RequestError> {
        let all = self.watch.output.send_token().await;
        self.resume(all);
        let mut report_at = Instant::now() + PROGRESS_MIN;
        loop {
            self.start_steps()?;
            tokio::select! {
                group = self.wakeups.next() => {
                    Box::pin(self.advance(group, Reason::Wakeup)).await?;
                }
                Some(joined) = self.steps.join_next() => {
                    self.end_step(joined.map_err(|error| RequestError::Stopped { reason: error.to_string() })??);
                }
                () = sleep_until(report_at) => {
                    let interval = Box::pin(self.report_progress()).await?;
                    report_at = Instant::now() + interval;
                }
                // The client resumes on another router. With a new token, that router has little log to search.
                () = self.watch.service.lifecycle.stopped() => return Box::pin(self.report_progress()).await.map(drop),
            }
        }
    }

    /// Continues in `groups`, at their positions in the token. Groups may have joined or left the token.
    fn resume(&mut self, groups: Vec<GroupId>) {
        let token = &self.watch.output.frontier().token;
        let before = self.groups.len();
        for group in groups {
            self.groups.entry(group).or_default().is_paused = false;
            self.wakeups.add(group);
        }
        self.groups.retain(|group, _| token.groups.contains_key(group));
        if self.groups.len() != before {
            self.watch.service.dispatch.metrics.watched_groups.add(self.groups.len() as i64 - before as i64);
            self.memory.renew(memory_for(self.groups.len()), Awaits::Cluster);
        }
    }

    fn pause(&mut self, group: GroupId) {
        self.groups.entry(group).and_modify(|watched| watched.is_paused = true);
    }

    /// Joins the group's subscription unless the watch has done so, or has current values to load.
    fn subscribe(&mut self, group: GroupId, start: Option<Origin>) {
        if let Some(watched @ WatchedGroup { membership: None, .. }) = self.groups.get_mut(&group)
            && GroupWatcher::new(&self.watch, group).position.loading.is_empty()
        {
            let id = SubscriptionId { group, is_bulk: watched.is_bulk };
            watched.membership = self.watch.service.watches.subscriptions.join(id, &self.watch, &self.wakeups, start);
        }
    }

    /// Sends what the group's subscription has for the watch, or queues a step. Returns whether it took a page.
    async fn advance(&mut self, group: GroupId, reason: Reason) -> Result<bool, RequestError> {
        self.subscribe(group, None);
        let Some(watched) = self.groups.get_mut(&group).filter(|watched| !watched.is_paused) else {
            return Ok(false);
        };
        let watch = self.watch.clone();
        let mut watcher = GroupWatcher::new(&watch, group);
        let cursor = watcher.position.cursor;
        let lookup = match &watched.membership {
            Some(membership) if watcher.position.loading.is_empty() => watcher.read_shared(membership).await?,
            _ => Lookup::Behind(cursor),
        };
        match lookup {
            Lookup::Page(page) if must_send(&page, cursor, reason) => {
                if let Some(stop) = watcher.deliver(page).await {
                    self.pause(group);
                    self.resume(watcher.arrive(stop).await);
                }
                return Ok(true);
            }
            Lookup::Page(page) if page.reached != cursor => {
                watch.output.frontier().token.groups.insert(group, WatchPosition::at(page.reached));
                return Ok(true);
            }
            Lookup::Behind(after) => self.queue_step(group, after),
            // Only a replica can tell whether the cursor exists.
            Lookup::Ahead if reason != Reason::Wakeup => self.queue_step(group, cursor),
            Lookup::Page(_) | Lookup::Ahead | Lookup::Joining | Lookup::NeedsMemory(_) => {}
            // These errors concern the subscription's cursor. That of the watch can still be valid.
            Lookup::Bulk | Lookup::Failed(RequestError::HistoryLost { .. } | RequestError::Compacted { .. }) => {
                watched.is_bulk |= matches!(lookup, Lookup::Bulk);
                watched.membership = None;
                self.queue_step(group, cursor);
            }
            Lookup::Failed(error) => return Err(error),
        }
        Ok(false)
    }

    /// Reports the position in each group, and returns the time until the next report. A router with many watches
    /// reports one group, and then the whole token if other groups have advanced.
    async fn report_progress(&mut self) -> Result<Duration, RequestError> {
        let watched = u32::try_from(self.watch.service.dispatch.metrics.watched_groups.get()).unwrap_or(u32::MAX);
        let interval = (PROGRESS_PER_GROUP * watched).clamp(PROGRESS_MIN, PROGRESS_MAX);
        let mut reason = Reason::Keepalive;
        let mut is_token_due = false;
        for group in self.groups.keys().copied().collect::<Vec<_>>() {
            if self.advance(group, reason).await? && interval > PROGRESS_MIN {
                is_token_due = reason == Reason::Token;
                reason = Reason::Token;
            }
        }
        if is_token_due {
            self.watch.output.send_token().await;
        }

        // Watches that opened together must not report together.
        let early = (interval - PROGRESS_MIN) / 4_000 * (fulcrum_api::entropy::random_u64() % 1_000) as u32;
        Ok(interval - early)
    }

    fn queue_step(&mut self, group: GroupId, after: Cursor) {
        self.pause(group);
        self.waiting_steps.push_back((group, after));
    }

    /// Starts the steps that have room. Fails if the watch can never continue.
    fn start_steps(&mut self) -> Result<(), RequestError> {
        while self.steps.len() < STEPS_MAX
            && let Some((group, after)) = self.waiting_steps.pop_front()
        {
            self.steps.spawn(Account::current().scope(step(self.watch.clone(), group, after)));
        }
        if self.steps.is_empty() && self.groups.values().all(|watched| watched.is_paused) {
            let reason = "the watch token lacks a group from which slots have moved; use a token from a watch on the \
                          same keyspace and keys";
            return Err(RequestError::Invalid { reason: reason.into() });
        }
        Ok(())
    }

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

/// A subscription whose group does not respond has no progress to report.
fn must_send(page: &WatchPage, cursor: Cursor, reason: Reason) -> bool {
    let is_fresh = || page.origin.received.elapsed() < STALENESS_MAX;
    !page.changes.is_empty()
        || page.ownership.is_some()
        || (reason != Reason::Token && page.reached != cursor)
        || (reason == Reason::Keepalive && is_fresh())
}

async fn step(watch: Arc<Watch>, group: GroupId, after: Cursor) -> Result<StepOutcome, RequestError> {
    let step = || async {
        let _memory = Account::current().admit(STEP_BYTES)?;
        let mut watcher = GroupWatcher::new(&watch, group);
        watcher.position.cursor = after;
        watcher.step().await
    };
    watch.service.watches.reads.run(watch.keyspace.id, 1, step).await
}

impl GroupWatcher<'_> {
    /// Reads from the subscription, and reserves the memory of the changes. Holds no changes while it waits for memory.
    async fn read_shared(&mut self, membership: &Membership) -> Result<Lookup, RequestError> {
        let Watch { service, keyspace, selection, .. } = self.watch;
        let account = Account::current();
        let reserve = |bytes| account.try_reserve_response(bytes).map(|charge| self.reserved = charge).is_some();
        let bytes = match membership.read(self.position.cursor, selection, WATCH_PAGE_BYTES, reserve) {
            Lookup::NeedsMemory(bytes) => bytes,
            lookup => return Ok(lookup),
        };
        self.reserved = service.watches.reservations.run(keyspace.id, 1, || account.reserve_response(bytes)).await?;
        Ok(membership.read(self.position.cursor, selection, bytes, |_| true))
    }
}
