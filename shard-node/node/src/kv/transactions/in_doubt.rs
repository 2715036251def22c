//! In-doubt transactions: this replica has prepared them and does not know the decision. If the coordinator does not
//! report the decision, the primary finds it from the votes.
//!
//! **Guarantees.** No transaction stays in doubt because its coordinator has died. The primary acts after
//! `in_doubt_timeout` without a coordinator heartbeat, or after `in_doubt_max` despite heartbeats. It closes the
//! other participants, and retries until their votes show the decision. It never aborts for a timeout alone, because
//! the last yes vote may have arrived. A new primary restarts both timeouts.
//!
//! **Protocol.** Each transaction has one scheduled timeout check. A coordinator heartbeat is cheap, because the
//! primary only records its arrival time. If the check finds a new heartbeat, it schedules the next check.
//!
//! ```text
//! Check --timeout--> Asked --answer or failure--> Check, until the decision is applied
//!   +----timeout, but too many calls--> Queued --room for a call--> Check
//! ```
//!
//! **Read locks.** A transaction that aborts repeatedly can lock keys before it reads them. Such locks are stored as a
//! prepared transaction that never commits. They time out here too, and the primary releases them without a call.
//! Limited read locks expire with their turn (`lock_turns`).

use super::calls::{GroupCalls, Inquiry};
use super::lock_turns::LockTurns;
use crate::context::NodeContext;
use crate::kv::replica::LocalReplica;
use crate::settings::NodeSettings;
use crate::timers::DECIDE_RETRY_AFTER;
use fulcrum_cluster::limits::MAX_TRANSACTION_AGE;
use fulcrum_types::{AbortCause, Decision, GroupId, Mono, PrepareRequest, Priority, Resolution, Tally, TransactionId};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Maximum number of inquiries in flight that begin at one group. The limit is per group, so an unresponsive group does
/// not delay transactions with other groups.
const CALLS_PER_GROUP: usize = 256;

/// A transaction in doubt.
struct Doubt {
    /// When this primary began to track the transaction.
    since: Mono,
    /// When the last heartbeat of the coordinator arrived.
    heartbeat: Option<Mono>,
    next_step: NextStep,
    /// Whether this primary has asked other groups for the decision.
    was_asked: bool,
    /// Whether the transaction holds only read locks, and so waits for no decision.
    is_read_locks: bool,
}

impl Doubt {
    /// When the primary asks for the decision.
    fn deadline(&self, settings: &NodeSettings) -> Mono {
        // The first check of read locks is their expiry.
        if self.is_read_locks {
            return self.since;
        }
        let after_silence = self.heartbeat.unwrap_or(self.since) + settings.in_doubt_timeout;
        after_silence.min(self.since + settings.in_doubt_max)
    }
}

/// The next step for an in-doubt transaction.
#[derive(Clone, Copy)]
enum NextStep {
    /// The primary checks the transaction at this time.
    Check(Mono),
    /// An inquiry that began at this group is in flight.
    Asked(GroupId),
    /// The transaction is queued, because this group is at the limit of calls in flight.
    Queued(GroupId),
}

/// Indexes the transactions by their next step.
#[derive(Default)]
struct Schedule {
    checks: BTreeSet<(Mono, TransactionId)>,
    /// Number of calls in flight to each group.
    calls: BTreeMap<GroupId, usize>,
    queued: BTreeMap<GroupId, BTreeSet<TransactionId>>,
}

impl Schedule {
    fn insert(&mut self, id: TransactionId, next_step: NextStep) {
        match next_step {
            NextStep::Check(due) => {
                self.checks.insert((due, id));
            }
            NextStep::Asked(group) => *self.calls.entry(group).or_default() += 1,
            NextStep::Queued(group) => {
                self.queued.entry(group).or_default().insert(id);
            }
        }
    }

    fn remove(&mut self, id: TransactionId, next_step: NextStep) {
        match next_step {
            NextStep::Check(due) => {
                self.checks.remove(&(due, id));
            }
            NextStep::Asked(group) => {
                if let Entry::Occupied(mut calls) = self.calls.entry(group) {
                    *calls.get_mut() -= 1;
                    if *calls.get() == 0 {
                        calls.remove();
                    }
                }
            }
            NextStep::Queued(group) => {
                if let Entry::Occupied(mut queued) = self.queued.entry(group) {
                    queued.get_mut().remove(&id);
                    if queued.get().is_empty() {
                        queued.remove();
                    }
                }
            }
        }
    }

    /// How many more calls may go to a group.
    fn room_at(&self, group: GroupId) -> usize {
        CALLS_PER_GROUP.saturating_sub(self.calls.get(&group).copied().unwrap_or(0))
    }

    /// The queued transactions for which their groups have room, oldest first.
    fn queued_with_room(&self) -> Vec<TransactionId> {
        self.queued.iter().flat_map(|(group, queued)| queued.iter().take(self.room_at(*group))).copied().collect()
    }

    fn next_due(&self, now: Mono) -> Option<TransactionId> {
        let (_, id) = *self.checks.first().filter(|(due, _)| *due <= now)?;
        Some(id)
    }
}

/// The transactions in doubt at a primary, and the decisions that it has learned for them.
#[derive(Default)]
pub(crate) struct InDoubt {
    doubts: BTreeMap<TransactionId, Doubt>,
    schedule: Schedule,
    /// Decisions that are known here and not applied yet.
    decisions: BTreeMap<TransactionId, Decision>,
    /// Decisions to propose at the end of this iteration of the event loop.
    to_propose: BTreeMap<TransactionId, Decision>,
    pub(super) turns: LockTurns,
}

impl InDoubt {
    pub(crate) fn len(&self) -> usize {
        self.doubts.len()
    }

    /// Whether no transaction needs a check or a proposal.
    pub(super) fn is_idle(&self) -> bool {
        self.doubts.is_empty() && self.to_propose.is_empty()
    }

    /// Starts to track a transaction that was prepared here. It is in doubt until its decision is known.
    pub(super) fn track(&mut self, replica: &LocalReplica, settings: &NodeSettings, now: Mono, id: TransactionId) {
        if !replica.log.is_primary() {
            return;
        }

        // Read locks get no heartbeats, so they have a longer timeout.
        let read_locks = replica.transactions().find_prepared(id).filter(|prepared| prepared.purpose.is_read_locks());
        let due = match read_locks {
            Some(locks) if locks.is_limited => {
                self.turns.grant(now, id, read_lock_duration(settings, id, locks.priority))
            }
            Some(locks) => now + read_lock_duration(settings, id, locks.priority),
            None => now + settings.in_doubt_timeout,
        };

        let next_step = NextStep::Check(due);
        let is_read_locks = read_locks.is_some();
        self.schedule.insert(id, next_step);
        self.doubts.insert(id, Doubt { since: now, heartbeat: None, next_step, was_asked: false, is_read_locks });
    }

    /// Whether a prepare asks for limited read locks that must wait for their next turn.
    pub(super) fn is_out_of_turn(&self, settings: &NodeSettings, now: Mono, request: &PrepareRequest) -> bool {
        let is_limited = request.is_limited && request.purpose.is_read_locks();
        is_limited && !self.turns.admits(now, read_lock_duration(settings, request.id, request.priority))
    }

    /// Stops tracking a transaction that is resolved here. Returns whether this primary had asked for the decision.
    pub(super) fn on_resolved(&mut self, now: Mono, id: TransactionId) -> bool {
        self.to_propose.remove(&id);
        self.decisions.remove(&id);
        let doubt = self.remove(now, id);
        doubt.is_some_and(|doubt| doubt.was_asked)
    }

    fn remove(&mut self, now: Mono, id: TransactionId) -> Option<Doubt> {
        self.turns.release(now, id);
        let doubt = self.doubts.remove(&id)?;
        self.schedule.remove(id, doubt.next_step);
        Some(doubt)
    }

    /// Sets the next step. Does nothing if the transaction is no longer in doubt.
    fn reschedule(&mut self, id: TransactionId, next_step: NextStep) {
        let Some(doubt) = self.doubts.get_mut(&id) else { return };
        self.schedule.remove(id, doubt.next_step);
        self.schedule.insert(id, next_step);
        doubt.next_step = next_step;
        doubt.was_asked |= matches!(next_step, NextStep::Asked(_));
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
    pub(super) fn silent_for(&self, id: TransactionId, now: Mono) -> Option<Duration> {
        Some(now.since(self.doubts.get(&id)?.heartbeat?))
    }

    /// How long this primary has known that a transaction is in doubt.
    pub(super) fn age(&self, id: TransactionId, now: Mono) -> Option<Duration> {
        Some(now.since(self.doubts.get(&id)?.since))
    }

    /// The age of the oldest transaction in doubt. Read locks do not count, because they would raise false alerts.
    pub(crate) fn oldest_age(&self, now: Mono) -> Duration {
        let since = self.doubts.values().filter(|doubt| !doubt.is_read_locks).map(|doubt| doubt.since).min();
        since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// Closes the votes of transactions that have timed out.
    pub(super) fn tick(&mut self, replica: &LocalReplica, calls: &mut GroupCalls, node: &mut NodeContext, now: Mono) {
        // A time in the past makes the loop below check these transactions, oldest first.
        for id in self.schedule.queued_with_room() {
            if let Some(doubt) = self.doubts.get(&id) {
                self.reschedule(id, NextStep::Check(doubt.since));
            }
        }

        // A heartbeat since the last check has moved the deadline.
        while let Some(id) = self.schedule.next_due(now) {
            match self.doubts.get(&id).map(|doubt| doubt.deadline(&node.settings)) {
                Some(deadline) if deadline > now => self.reschedule(id, NextStep::Check(deadline)),
                _ => self.close_votes(replica, calls, node, now, id),
            }
        }
    }

    /// Closes the other participants, or queues that inquiry. Aborts the transaction if no group can be asked.
    fn close_votes(
        &mut self,
        replica: &LocalReplica,
        calls: &mut GroupCalls,
        node: &mut NodeContext,
        now: Mono,
        id: TransactionId,
    ) {
        // The transaction may have been resolved meanwhile.
        let Some(prepared) = replica.transactions().find_prepared(id) else {
            self.remove(now, id);
            return;
        };

        // Read locks have no other participant, and a drained home group no longer exists.
        let home = prepared.home;
        if prepared.purpose.is_read_locks() || node.is_drained(home.group) {
            self.reschedule(id, NextStep::Check(now + DECIDE_RETRY_AFTER));
            return self.abort_without_home(replica, id);
        }

        let mut others =
            std::iter::once(&home).chain(prepared.purpose.participants()).map(|participant| participant.group);
        let first = others.find(|group| *group != replica.id).unwrap_or(home.group);
        if self.schedule.room_at(first) == 0 {
            return self.reschedule(id, NextStep::Queued(first));
        }
        calls.inquire(replica, node, Inquiry::Close(id), home);
        self.reschedule(id, NextStep::Asked(first));
    }

    /// Aborts an in-doubt transaction whose home group was drained and removed. The transaction cannot have committed,
    /// because a drained group has no open transactions. A new primary first applies the entries of earlier epochs,
    /// because one of them may commit the transaction.
    ///
    /// Also releases read locks, which name this group as their home and never commit.
    fn abort_without_home(&mut self, replica: &LocalReplica, id: TransactionId) {
        let is_current = replica.log.last_status().ready && !replica.log.has_committed();
        if is_current {
            // Reads must not use this abort before its commit. A successor may have resolved the transaction.
            self.to_propose.insert(id, Decision::Aborted(AbortCause::Abandoned));
        }
    }

    /// Handles the end of an [`Inquiry::Close`].
    pub(crate) fn on_tally(&mut self, replica: &LocalReplica, now: Mono, id: TransactionId, tally: &Tally) {
        // The check repeats the inquiry, unless the decision is applied before then.
        self.reschedule(id, NextStep::Check(now + DECIDE_RETRY_AFTER));
        if let Some(decision) = tally.decision() {
            self.queue_decision(replica, id, decision);
        }
    }

    /// Queues a decision to be proposed at the end of this iteration, if the transaction is still prepared here.
    pub(super) fn queue_decision(&mut self, replica: &LocalReplica, id: TransactionId, decision: Decision) {
        if replica.log.is_primary() && replica.transactions().find_prepared(id).is_some() {
            self.remember_decision(replica, &Resolution::new(id, decision.clone()));
            self.to_propose.insert(id, decision);
        }
    }

    /// Caches a transaction's decision until this replica applies it. Reads that find the transaction's intents use the
    /// cached decision. This is safe because the votes that make the decision cannot change.
    pub(super) fn remember_decision(&mut self, replica: &LocalReplica, resolution: &Resolution) {
        let prepared = replica.transactions().find_prepared(resolution.id);
        if prepared.is_some_and(|prepared| resolution.concerns(prepared.fingerprint)) && replica.log.is_primary() {
            self.decisions.insert(resolution.id, resolution.decision.clone());
        }
    }

    /// The decision of a transaction, if it is known here and not applied yet.
    pub(super) fn decision(&self, id: TransactionId) -> Option<Decision> {
        self.decisions.get(&id).cloned()
    }

    /// Removes and returns the decisions that were learned in this iteration.
    pub(super) fn take_resolutions(&mut self) -> Vec<Resolution> {
        // Most iterations learn none, and even an empty tree is costly to take apart.
        if self.to_propose.is_empty() {
            return Vec::new();
        }
        std::mem::take(&mut self.to_propose).into_iter().map(|(id, decision)| Resolution::new(id, decision)).collect()
    }
}

/// How long the read locks of attempt `id` should last. They get no heartbeats, so they last as long as the earlier
/// attempts of their transaction took.
fn read_lock_duration(settings: &NodeSettings, id: TransactionId, priority: Priority) -> Duration {
    let Priority(first_attempt) = priority;
    let attempts_took = Duration::from_millis(id.begun_at_ms.saturating_sub(first_attempt.begun_at_ms));
    attempts_took.min(MAX_TRANSACTION_AGE).max(settings.in_doubt_timeout)
}
