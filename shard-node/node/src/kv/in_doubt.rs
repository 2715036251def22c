//! In-doubt transactions: this replica has prepared them and does not know the decision. If the coordinator does not
//! report the decision, the primary gets it from the home group.
//!
//! **Guarantees.** No transaction stays in doubt because its coordinator has died. The primary acts after
//! `in_doubt_timeout` without a coordinator heartbeat, or after `in_doubt_max` despite heartbeats. It asks the home
//! group to record an abort, and retries until the home group answers. The primary then applies the decision that the
//! home group has recorded: this abort, or an earlier decision. A new primary restarts both timeouts.
//!
//! **Protocol.** Each transaction has one scheduled timeout check. A coordinator heartbeat is cheap, because the
//! primary only records its arrival time. If the check finds a new heartbeat, it schedules the next check.

use super::KeyValueService;
use super::calls::CallPurpose;
use crate::context::NodeContext;
use fulcrum_cluster::limits::MAX_TRANSACTION_AGE;
use fulcrum_types::{
    AbortCause, Answer, Answered, Decide, Decision, GroupId, Mono, Now, RequestError, Resolution, TransactionAnswer,
    TransactionId, TransactionOperation, Verdict,
};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Maximum number of calls in flight to one home group. The limit is per group, so an unresponsive home group does not
/// delay transactions with other home groups.
const CALLS_PER_HOME: usize = 256;
/// Delay before the primary asks the home group for the decision again after a failed call.
const RETRY_AFTER: Duration = Duration::from_millis(200);

struct Doubt {
    since: Mono,
    /// When the last heartbeat of the coordinator arrived.
    heartbeat: Option<Mono>,
    next: Next,
    /// Whether this primary has asked the home group for the decision.
    was_asked: bool,
    /// Whether the transaction holds only read locks, and so waits for no decision.
    only_locks: bool,
}

/// The next step for an in-doubt transaction.
#[derive(Clone, Copy)]
enum Next {
    /// The primary checks the transaction at this time.
    Check(Mono),
    /// A call to its home group is in flight.
    Asked(GroupId),
    /// The transaction is queued, because its home group is at the limit of calls in flight.
    Queued(GroupId),
}

/// The transactions in doubt at a primary.
#[derive(Default)]
pub(super) struct InDoubt {
    doubts: BTreeMap<TransactionId, Doubt>,
    due: BTreeSet<(Mono, TransactionId)>,
    /// Number of calls in flight to each home group.
    asked: BTreeMap<GroupId, usize>,
    queued: BTreeMap<GroupId, BTreeSet<TransactionId>>,
}

impl InDoubt {
    fn insert(&mut self, id: TransactionId, since: Mono, next: Mono, only_locks: bool) {
        self.due.insert((next, id));
        self.doubts.insert(id, Doubt { since, heartbeat: None, next: Next::Check(next), was_asked: false, only_locks });
    }

    /// Removes the transaction. Returns whether this primary had asked for the decision.
    fn remove(&mut self, id: TransactionId) -> bool {
        let Some(doubt) = self.doubts.remove(&id) else {
            return false;
        };
        self.leave(id, doubt.next);
        doubt.was_asked
    }

    fn leave(&mut self, id: TransactionId, next: Next) {
        match next {
            Next::Check(at) => {
                self.due.remove(&(at, id));
            }
            Next::Asked(home) => {
                if let Entry::Occupied(mut asked) = self.asked.entry(home) {
                    *asked.get_mut() -= 1;
                    if *asked.get() == 0 {
                        asked.remove();
                    }
                }
            }
            Next::Queued(home) => {
                if let Entry::Occupied(mut queued) = self.queued.entry(home) {
                    queued.get_mut().remove(&id);
                    if queued.get().is_empty() {
                        queued.remove();
                    }
                }
            }
        }
    }

    /// Schedules queued transactions for an immediate check, oldest first, up to the call limit of their home group.
    fn dequeue(&mut self) {
        let (mut free, asked) = (Vec::new(), &self.asked);
        for (home, queued) in &self.queued {
            let room = CALLS_PER_HOME.saturating_sub(asked.get(home).copied().unwrap_or(0));
            free.extend(queued.iter().copied().take(room));
        }
        for id in free {
            let since = self.doubts.get(&id).map_or(Mono(0), |doubt| doubt.since);
            self.check_at(id, since);
        }
    }

    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Records a heartbeat of the coordinator for these transactions.
    pub(super) fn heartbeat(&mut self, ids: &[TransactionId], now: Mono) {
        for id in ids {
            if let Some(doubt) = self.doubts.get_mut(id) {
                doubt.heartbeat = Some(now);
            }
        }
    }

    /// Time since the coordinator's last heartbeat for transaction `id`. Returns `None` if no heartbeat has arrived.
    pub(super) fn silent(&self, id: TransactionId, now: Mono) -> Option<Duration> {
        Some(now.since(self.doubts.get(&id)?.heartbeat?))
    }

    /// How long this primary has known that a transaction is in doubt.
    pub(super) fn age(&self, id: TransactionId, now: Mono) -> Option<Duration> {
        Some(now.since(self.doubts.get(&id)?.since))
    }

    pub(super) fn len(&self) -> usize {
        self.doubts.len()
    }

    /// The age of the oldest transaction in doubt. Read locks do not count, because they would raise false alerts.
    pub(super) fn oldest(&self, now: Mono) -> Duration {
        let since = self.doubts.values().filter(|doubt| !doubt.only_locks).map(|doubt| doubt.since).min();
        since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// Schedules the next check. Does nothing if the transaction is no longer in doubt.
    fn check_at(&mut self, id: TransactionId, at: Mono) {
        let Some(doubt) = self.doubts.get_mut(&id) else { return };
        let before = std::mem::replace(&mut doubt.next, Next::Check(at));
        self.leave(id, before);
        self.due.insert((at, id));
    }

    /// Notes that a call to the home group is in flight.
    fn asking(&mut self, id: TransactionId, home: GroupId) {
        let Some(doubt) = self.doubts.get_mut(&id) else { return };
        doubt.was_asked = true;
        let before = std::mem::replace(&mut doubt.next, Next::Asked(home));
        self.leave(id, before);
        *self.asked.entry(home).or_default() += 1;
    }

    fn enqueue(&mut self, id: TransactionId, home: GroupId) {
        let Some(doubt) = self.doubts.get_mut(&id) else { return };
        let before = std::mem::replace(&mut doubt.next, Next::Queued(home));
        self.leave(id, before);
        self.queued.entry(home).or_default().insert(id);
    }

    /// Whether `home` is at the limit of calls in flight.
    fn is_busy(&self, home: GroupId) -> bool {
        self.asked.get(&home).is_some_and(|asked| *asked >= CALLS_PER_HOME)
    }

    fn next_due(&self, now: Mono) -> Option<TransactionId> {
        let (_, id) = *self.due.first().filter(|(next, _)| *next <= now)?;
        Some(id)
    }

    /// When the primary asks for the decision: `timeout` after the last heartbeat, but no later than `at_most` after
    /// the prepare.
    fn times_out(&self, id: TransactionId, timeout: Duration, at_most: Duration) -> Mono {
        let Some(doubt) = self.doubts.get(&id) else {
            return Mono(0);
        };
        let silent = doubt.heartbeat.unwrap_or(doubt.since) + timeout;
        silent.min(doubt.since + at_most)
    }
}

impl KeyValueService {
    /// Starts to track a transaction that was prepared here. It is in doubt until its decision is known.
    pub(super) fn track_doubt(&mut self, node: &NodeContext, now: Mono, id: TransactionId) {
        if self.log.is_primary() {
            // Read locks get no heartbeats. They last as long as the earlier attempts of their transaction took.
            let read_locks = self.machine.promise_to(id).filter(|promise| promise.only_locks());
            let age_ms = read_locks.map_or(0, |locks| id.begun_at_ms.saturating_sub(locks.priority.0.begun_at_ms));
            let lifetime = Duration::from_millis(age_ms).min(MAX_TRANSACTION_AGE);
            let next = now + node.settings.in_doubt_timeout.max(lifetime);
            self.transactions.in_doubt.insert(id, now, next, read_locks.is_some());
        }
    }

    /// Stops tracking a transaction that is resolved here. Returns whether this primary had asked for the decision.
    pub(super) fn end_doubt(&mut self, id: TransactionId) -> bool {
        self.transactions.decisions.remove(&id);
        self.transactions.known.remove(&id);
        self.transactions.in_doubt.remove(id)
    }

    /// Starts to track all prepared transactions. Called when this replica becomes primary.
    pub(super) fn track_doubts(&mut self, node: &NodeContext, now: Mono) {
        self.transactions.in_doubt.clear();
        let ids: Vec<TransactionId> = self.machine.prepared().map(|(id, _)| id).collect();
        for id in ids {
            self.track_doubt(node, now, id);
        }
    }

    /// Asks the home groups for the decisions of transactions that have timed out.
    pub(super) fn check_doubts(&mut self, node: &mut NodeContext, now: Now) {
        let (timeout, at_most) = (node.settings.in_doubt_timeout, node.settings.in_doubt_max);
        self.transactions.in_doubt.dequeue();
        while let Some(id) = self.transactions.in_doubt.next_due(now.mono) {
            let times_out = self.transactions.in_doubt.times_out(id, timeout, at_most);
            if times_out > now.mono {
                self.transactions.in_doubt.check_at(id, times_out);
                continue;
            }
            let Some(promise) = self.machine.promise_to(id) else {
                self.transactions.in_doubt.remove(id);
                continue;
            };
            let home = promise.home;
            if home.group == self.id || node.is_drained(home.group) {
                self.transactions.in_doubt.check_at(id, now.mono + RETRY_AFTER);
                self.abort_without_home(id);
                continue;
            }
            let decide =
                Decide { id, home_slot: None, fingerprint: Some(promise.fingerprint), cause: AbortCause::Abandoned };
            if self.transactions.in_doubt.is_busy(home.group) {
                self.transactions.in_doubt.enqueue(id, home.group);
                continue;
            }
            let operation = TransactionOperation::Decide(decide);
            self.call_group(node, home, operation, CallPurpose::Decide(id));
            self.transactions.in_doubt.asking(id, home.group);
        }
    }

    /// Aborts an in-doubt transaction whose home group was drained and removed. The transaction cannot have committed,
    /// because a drained group has no unresolved commits. A new primary first applies the entries of earlier epochs,
    /// because one of them may commit the transaction.
    ///
    /// Also releases read locks, which name this group as their home and never commit.
    fn abort_without_home(&mut self, id: TransactionId) {
        let is_current = self.log.last_status().ready && !self.log.has_committed();
        if is_current {
            let cause = AbortCause::Abandoned;
            self.learn(id, Verdict::Abort { of: None, cause });
        }
    }

    /// Handles the home group's answer to [`CallPurpose::Decide`], or the failure of that call.
    pub(super) fn on_decision(&mut self, now: Mono, id: TransactionId, result: Result<Answered, RequestError>) {
        self.transactions.in_doubt.check_at(id, now + RETRY_AFTER);
        let Ok(Answered { answer: Answer::Transaction(TransactionAnswer::Decision(decision)), .. }) = result else {
            return;
        };
        self.learn(id, verdict_of(&decision));
    }

    /// Queues a decision to be proposed at the end of this iteration, if the transaction is still prepared here.
    pub(super) fn learn(&mut self, id: TransactionId, verdict: Verdict) {
        if self.log.is_primary() && self.machine.promise_to(id).is_some() {
            self.remember_verdict(id, verdict);
            self.transactions.decisions.insert(id, verdict);
        }
    }

    /// Caches a transaction's decision until this replica applies it. Reads that find the transaction's intents use the
    /// cached decision. This is safe because the home group has recorded the decision, so it cannot change.
    pub(super) fn remember_verdict(&mut self, id: TransactionId, verdict: Verdict) {
        let Some(promise) = self.machine.promise_to(id) else {
            return;
        };
        let is_meant = match verdict {
            Verdict::Commit(fingerprint) => fingerprint == promise.fingerprint,
            Verdict::Abort { of, .. } => of.is_none_or(|of| of == promise.fingerprint),
        };
        if is_meant && self.log.is_primary() {
            self.transactions.known.insert(id, verdict);
        }
    }

    /// Proposes the decisions that were learned in this iteration.
    pub(super) fn propose_decisions(&mut self, node: &mut NodeContext) {
        let learned = std::mem::take(&mut self.transactions.decisions);
        let all: Vec<Resolution> = learned.into_iter().map(|(id, verdict)| Resolution { id, verdict }).collect();
        self.propose_resolutions(node, all);
    }
}

/// Converts the home group's decision into the verdict for a participant. The decision must come from the home group
/// named in that participant's prepare.
pub(super) fn verdict_of(decision: &Decision) -> Verdict {
    match decision {
        Decision::Committed { fingerprint, .. } => Verdict::Commit(*fingerprint),
        Decision::Aborted(cause) => Verdict::Abort { of: None, cause: *cause },
    }
}
