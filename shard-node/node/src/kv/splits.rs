//! Splits at one replica of a group with a log. [`crate::splits`] decides when to seal.
//!
//! The primary copies what its cluster map says about the group into the log, and `state_machine/ownership.rs` applies
//! that. The same step settles a split, and corrects the slots after a forced start.

use super::replica::LocalReplica;
use super::requests::Writes;
use super::state_machine::Command;
use crate::context::NodeContext;
use crate::log::StateHealth;
use fulcrum_storage::LogBase;
use fulcrum_types::{GroupId, Mono, Now, Role, SplitPlan, SplitStep};
use std::time::Duration;

/// Time between two attempts to seal.
const SEAL_EVERY: Duration = Duration::from_millis(20);
/// Time between two attempts to settle.
const SETTLE_EVERY: Duration = Duration::from_millis(200);
/// A replica that is staler than this is not ready for a split, unless its heartbeats are even slower.
const STALENESS_MAX: Duration = Duration::from_millis(500);
/// A lock of this age probably waits for a failed group. A seal would stop other transactions in vain.
const OLD_LOCK_MS: u64 = 2_000;

impl LocalReplica {
    /// Whether this replica is an intact member that has caught up, and no old lock would delay the seal.
    pub(crate) fn may_split(&self, now: Now, plan: &SplitPlan) -> bool {
        let log = &self.log;
        let status = log.status(now);
        let staleness_max = STALENESS_MAX + 2 * self.keyspace().options.timing.heartbeat;
        let has_caught_up = status.role != Role::Learner && status.staleness.is_some_and(|age| age <= staleness_max);

        let time = log.replicated_time(now.mono).unwrap_or_default();
        let mut holders = self.transactions().holders_in(&plan.slots);
        let has_old_lock = holders.any(|holder| holder.at_ms.saturating_add(OLD_LOCK_MS) < time.0);
        let is_settled = self.machine.ownership().seal().is_none() && !self.lacks_split();
        has_caught_up && is_settled && !has_old_lock && *log.state_health() == StateHealth::Intact
    }

    /// Whether the state has a seal, or owns slots that the cluster map has taken away.
    pub(crate) fn is_unsettled(&self) -> bool {
        self.machine.ownership().seal().is_some() || self.lacks_split()
    }
}

/// The earliest times at which the primary proposes the steps of a split again.
#[derive(Default)]
pub(super) struct SplitTimers {
    next_seal: Mono,
    next_settle: Mono,
}

/// Seals, forks and settles the splits of a replica.
pub(crate) struct SplitSteps<'a> {
    pub(super) replica: &'a mut LocalReplica,
    pub(super) writes: &'a mut Writes,
    pub(super) timers: &'a mut SplitTimers,
}

impl SplitSteps<'_> {
    /// Proposes the seal. A repetition retries after locks, and tells the backups that the seal is committed.
    pub(crate) fn seal(&mut self, node: &mut NodeContext, now: Mono) {
        if now >= self.timers.next_seal
            && let Some(step) = self.step_from_map(node)
        {
            self.timers.next_seal = now + SEAL_EVERY;
            self.writes.queue_own(node, &Command::Split(Box::new(SplitStep { seals: true, ..step })));
        }
    }

    /// Forks the state, which has just applied the seal for `child`.
    pub(super) fn fork(&mut self, node: &mut NodeContext, now: Mono, child: GroupId) {
        self.replica.machine.stage_applied(&mut node.io.store);
        let base = LogBase { position: self.replica.applied(), time: self.replica.machine.time() };
        debug_assert!(
            self.replica
                .machine
                .ownership()
                .seal()
                .is_some_and(|seal| seal.child == child && seal.position == base.position),
            "a fork must be the state at its seal"
        );
        let log = &self.replica.log;
        node.forks.begin(&mut node.io.store, log.storage(), child, base, log.history().starts());
        self.timers.next_seal = now;
    }

    /// Proposes a step if the cluster map has ended a split that the state has not settled.
    pub(super) fn settle(&mut self, node: &mut NodeContext, now: Mono) {
        let log = &self.replica.log;
        if !self.replica.is_unsettled()
            || !log.is_primary()
            || !log.last_status().ready
            || now < self.timers.next_settle
        {
            return;
        }
        if node.forks.is_late_source(self.replica.id) {
            return;
        }
        if let Some(step) = self.step_from_map(node).filter(|step| self.replica.machine.ownership().is_behind(step)) {
            self.timers.next_settle = now + SETTLE_EVERY;
            self.writes.queue_own(node, &Command::Split(Box::new(step)));
        }
    }

    /// Reads the node's map, because a retained replica keeps an older keyspace.
    fn step_from_map(&self, node: &NodeContext) -> Option<SplitStep> {
        let group = self.replica.id;
        let map = node.map.as_ref()?;
        let keyspace = map.keyspace_of(group)?;
        let plan = keyspace.scaling.plans.get(&group).copied();
        Some(SplitStep { owned: keyspace.slots.set_of(group), map_version: map.version(), plan, seals: false })
    }
}

/// Marks the log of a child that has no entry of its own yet. `splits/late_forks/ordered.rs` explains the hazard.
pub(super) fn detect_late_fork(replica: &mut LocalReplica) {
    let history = replica.log.history();
    let seal_epoch = replica.keyspace().scaling.seal_epochs.get(&replica.id);
    if seal_epoch.is_some_and(|sealed| history.epoch_of(history.last()) <= *sealed) {
        replica.log.mark_late_fork();
    }
}
