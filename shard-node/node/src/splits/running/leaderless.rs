//! The steps of a split that only leaderless groups need, because their replicas have no common log.
//!
//! Each replica seals when it learns that another one has, and reports its *clock*: the set of writes that it has.
//! It forks once it has the writes of all these clocks. Every fork thus has every acknowledged write of the child.

use super::RunningSplit;
use crate::context::NodeContext;
use crate::log::ReplicaFault;
use crate::replicas::HostedReplica;
use fulcrum_types::Now;

impl RunningSplit {
    /// Takes a leaderless replica from the first seal in its group to its own fork.
    pub(super) fn exchange_writes(
        &mut self,
        node: &mut NodeContext,
        now: Now,
        replica: &mut HostedReplica,
    ) -> Result<(), ReplicaFault> {
        let HostedReplica::Leaderless(service) = replica else { return Ok(()) };
        if !self.sealed_clocks.is_empty() {
            service.seal(node, self.plan);
        }
        if service.sealed_plan().is_none() || node.forks.has_begun(self.plan.child) {
            return Ok(());
        }
        self.sealed_at.get_or_insert(now.mono);

        let Some(clock) = service.sealed_clock(node) else { return Ok(()) };
        self.sealed_clocks.entry(node.io.node).or_insert_with(|| {
            self.next_report = now.mono;
            clock.clone()
        });

        debug_assert!(self.sealed_clocks.keys().all(|node| self.replicas.contains(node)), "only replicas may count");
        let has_all_writes = self.sealed_clocks.values().all(|sealed| clock.includes(sealed));
        if has_all_writes && self.sealed_clocks.len() == self.replicas.len() {
            return service.fork(node, now, self.plan.child);
        }
        if !has_all_writes && now.mono >= self.next_report {
            service.hurry_repair(now.mono);
        }
        Ok(())
    }
}
