//! Selects the replicas that an iteration or a tick visits, so that their cost does not grow with the number of groups.
//!
//! A replica is *busy* from any event until the end of an iteration finds it without pending work. Only busy replicas
//! take part in the end of an iteration, and learn of completed batches. A replica gets a tick only if a timer is due.

use super::{HostedReplica, Replicas};
use crate::context::{NodeContext, Tick};
use crate::log::ReplicaFault;
use fulcrum_types::{GroupId, Mono, Now};

/// The groups of the busy replicas, sorted. A replica that has stopped stays until the end of the iteration.
#[derive(Default)]
pub(super) struct BusyReplicas(Vec<GroupId>);

impl BusyReplicas {
    pub(super) fn insert(&mut self, group: GroupId) {
        if let Err(place) = self.0.binary_search(&group) {
            self.0.insert(place, group);
        }
    }

    fn contains(&self, group: GroupId) -> bool {
        self.0.binary_search(&group).is_ok()
    }
}

impl Replicas {
    pub(crate) fn mark_active_busy(&mut self) {
        self.quiescence.active_groups().for_each(|group| self.busy.insert(group));
    }

    /// Calls `work` for all busy replicas in order, then handles their faults.
    pub(crate) fn for_each_busy(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        mut work: impl FnMut(&mut HostedReplica, &mut NodeContext) -> Result<(), ReplicaFault>,
    ) {
        let mut failed = Vec::new();
        for &id in self.busy.0.iter().filter(|id| !self.quiescence.contains(**id)) {
            if let Some(Err(fault)) = self.running.get_mut(&id).map(|replica| work(replica, node)) {
                failed.push((id, fault));
            }
        }
        self.on_faults(node, now, failed);
    }

    /// Ends the iteration of all busy replicas. Returns whether the loop must iterate again even without new events.
    pub(crate) fn end_iteration(&mut self, node: &mut NodeContext, now: Now) -> bool {
        let mut has_work = false;
        let mut failed = Vec::new();
        self.busy.0.retain(|id| {
            let Some(active) = self.quiescence.active.get_mut(id) else { return false };
            let Some(replica) = self.running.get_mut(id) else { return false };
            match replica.end_iteration(node, now) {
                Ok(needs_iteration) => has_work |= needs_iteration,
                Err(fault) => failed.push((*id, fault)),
            }
            // An event may have started a timer.
            active.next_tick = Mono::default();
            replica.has_pending_work()
        });
        self.on_faults(node, now, failed);

        debug_assert!(
            self.quiescence.active_groups().all(|id| self.busy.contains(id) || !self.running[&id].has_pending_work()),
            "a replica with pending work must be busy"
        );
        has_work
    }

    /// Passes a tick to the active replicas that have a due timer, or to all of them.
    pub(crate) fn tick(&mut self, node: &mut NodeContext, now: Now, tick: Tick, needs_all: bool) {
        let mut failed = Vec::new();
        for (&id, active) in &mut self.quiescence.active {
            if !needs_all && now.mono < active.next_tick && !self.busy.contains(id) {
                continue;
            }
            let Some(replica) = self.running.get_mut(&id) else { continue };
            active.next_tick = if needs_all { now.mono } else { replica.next_tick(node, now.mono, tick) };
            if now.mono < active.next_tick {
                continue;
            }

            self.busy.insert(id);
            if let Err(fault) = replica.tick(node, now, tick) {
                failed.push((id, fault));
            }
        }
        self.on_faults(node, now, failed);
    }

    fn on_faults(&mut self, node: &mut NodeContext, now: Now, failed: Vec<(GroupId, ReplicaFault)>) {
        for (id, fault) in failed {
            self.on_fault(node, now, id, fault);
        }
    }
}
