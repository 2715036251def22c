//! Checks of voting groups (`raft` and `paxos`) that need more than the status of one replica.

use crate::checks::disks::hard_state;
use crate::environment::time::{MS, Time};
use crate::plan::features::Feature;
use crate::plan::{GroupPlan, Profile};
use crate::run::situations::Situation;
use crate::world::{SimulationEvent, World};
use fulcrum_replication::Message;
use fulcrum_replication::ordered::Body;
use fulcrum_types::{Epoch, GroupId, Member, NodeId, Role};

impl World {
    /// Tells the check of votes which campaigns a node has forgotten, because it has received an older disk.
    pub(crate) fn note_erased_campaigns(&mut self, node: NodeId) {
        for index in 0..self.plan.groups.len() {
            let group = self.plan.groups[index].group;
            let Ok(hard) = hard_state(&self.hosts[&node].disk, group) else { continue };
            let kept = hard.and_then(|hard| hard.voted).map_or(Epoch::ZERO, |(epoch, _)| epoch);
            self.invariants.voting.forget_failed_campaigns(group, node, kept);
        }
    }

    /// Checks a vote or vote request that a node sends, and counts `paxos` fetches.
    pub(crate) fn check_vote(&mut self, node: NodeId, to: NodeId, group: GroupId, message: &Message) {
        let candidate = match &message.body {
            Body::RequestVote { .. } => node,
            Body::Vote { .. } => to,
            Body::Fetched { .. } => return self.record.count(Situation::Fetch),
            _ => return,
        };
        let voter = Member { node, data: message.header.data };
        let verdict = match hard_state(&self.hosts[&node].disk, group) {
            Ok(hard) => {
                let on_disk = hard.and_then(|hard| hard.voted);
                let votes = &mut self.invariants.voting;
                votes.check_vote(group, message.header.epoch, (voter, candidate), on_disk)
            }
            Err(error) => Err(error.to_string()),
        };
        self.require("voting", verdict);
    }

    /// Returns whether a restarted replica has helped to elect a primary without verifying its log. A replica must then
    /// record the writes that it truncates. The durability checker still requires that none of them was acknowledged.
    pub(crate) fn has_unverified_epoch(&self, group: GroupId) -> bool {
        let mut on_disks = self.hosts.values().filter_map(|host| hard_state(&host.disk, group).ok().flatten());
        on_disks.any(|hard| hard.configuration.unverified > Epoch::ZERO)
    }

    /// Checks that no other replica has a lease when a new primary begins to serve.
    pub(crate) fn check_old_lease(&mut self, group: GroupId, new: NodeId, epoch: Epoch) {
        if self.plan.profile == Profile::BeyondBound {
            return;
        }
        let mut others = self.plan.nodes.iter().copied().filter(|node| *node != new);
        // A node that was paused can finish becoming primary after a later epoch has already begun. The primary of that
        // later epoch may already hold a lease. Its lease is not a violation, provided that `new` holds no lease.
        let is_successor = |node: NodeId| {
            self.status(group, node).is_some_and(|status| status.epoch > epoch) && !self.has_lease(group, new)
        };
        if let Some(old) = others.find(|node| self.has_lease(group, *node) && !is_successor(*node)) {
            let reason = format!("{new} leads {group}, but {old} still has a lease");
            self.fail("leases", reason);
        }
    }

    /// Checks that voting groups work without the metadata store, after all other faults have ended. While the store is
    /// unreachable, all replicas must become voters. Then a primary crashes, and its groups must elect a new primary.
    ///
    /// Only the store can start a group's first epoch, so the check skips groups that have never started. It also skips
    /// groups with one replica.
    pub(crate) fn fail_over_without_store(&mut self) {
        let is_tested = |plan: &&GroupPlan| {
            let is_voting = self.plan.mode_of(plan.group).is_voting();
            is_voting && plan.replicas.len() > 1 && self.has_begun(plan)
        };
        let groups = self.plan.groups.iter().filter(is_tested);
        let groups: Vec<GroupId> = groups.map(|plan| plan.group).collect();
        // Changes of the mode need the metadata store. Splits have their own check, `check_split_outage`.
        if groups.is_empty() || self.plan.splits.is_some() || self.plan.has(Feature::ModeChanges) {
            return;
        }
        self.await_first_maps();
        self.set_store_unreachable(true);
        let due = self.now + self.plan.recovery_limit;
        let are_settled = |world: &World| groups.iter().all(|group| world.has_all_voters(*group));
        self.run_under_load(are_settled);
        self.has_load &= are_settled(self);
        self.wait("progress without the metadata store (voters)", due, are_settled);
        // A replica that has restarted after a torn write votes only once its primary has confirmed its log.
        let heartbeat = self.plan.options.heartbeat.as_nanos() as Time;
        // A message that a fault has delayed also holds back the later ones on its link.
        if self.network.last_arrival() > self.now + heartbeat + self.plan.travel() {
            self.run_until(self.network.last_arrival());
        }
        self.run_until(self.now + 4 * heartbeat + 2 * self.plan.travel());

        let group = self.fault_rng.one_of(&groups);
        if let Some(old) = self.newest_configuration(group).primary {
            self.power_off(old, self.plan.recovery_limit);
            let due = self.now + self.plan.recovery_limit;
            let are_served = |world: &World| groups.iter().all(|group| world.is_served(*group));
            self.wait("failover without the metadata store", due, are_served);
            self.record.count(Situation::FailoverWithoutStore);
            self.queue.at(self.now + MS, SimulationEvent::Start(old));
        }
        if self.cut_power_without_store() {
            let due = self.now + self.plan.recovery_limit;
            let are_served = |world: &World| groups.iter().all(|group| world.is_served(*group));
            self.wait("start without the metadata store", due, are_served);
        }
        self.set_store_unreachable(false);
    }

    /// Returns whether a group is settled, and all its replicas can vote. A replica that detects an older disk gives
    /// up its vote before that disk shows it. A stalled node can still have the detection ahead.
    fn has_all_voters(&self, group: GroupId) -> bool {
        let can_vote = |node: &NodeId| {
            let is_voter = self.status(group, *node).is_some_and(|status| status.role != Role::Learner);
            is_voter && self.hosts[node].inbox.is_empty()
        };
        self.is_group_settled(group) && self.newest_configuration(group).replicas.iter().all(can_vote)
    }

    /// Returns whether a replica of a voting group has the first configuration on disk.
    pub(crate) fn has_begun(&self, plan: &GroupPlan) -> bool {
        plan.replicas.iter().any(|node| {
            let hard = hard_state(&self.hosts[node].disk, plan.group).ok().flatten();
            hard.is_some_and(|hard| hard.configuration.version.is_assigned_by_group())
        })
    }

    pub(crate) fn set_store_unreachable(&mut self, is_unreachable: bool) {
        self.metadata.is_unreachable = is_unreachable;
        let state = if is_unreachable { "unreachable" } else { "reachable again" };
        self.record.event(self.now, &[u64::from(is_unreachable)], || format!("the metadata store is {state}"));
    }

    /// Returns whether the group has a primary that can serve reads and writes.
    pub(crate) fn is_served(&self, group: GroupId) -> bool {
        let primary = self.newest_configuration(group).primary;
        primary.is_some_and(|node| self.has_lease(group, node))
    }

    /// Returns whether the node leads the group and is ready to serve with a valid lease.
    fn has_lease(&self, group: GroupId, node: NodeId) -> bool {
        let status = self.status(group, node);
        status.is_some_and(|status| status.ready && status.lease_left.is_some())
    }
}
