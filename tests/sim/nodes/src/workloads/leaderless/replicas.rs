//! The replicas of leaderless groups: their state, their lost disks and their replacement.

use super::ledger::Loss;
use crate::environment::metadata::Change;
use crate::environment::time::{MS, SEC, Time};
use crate::run::situations::Situation;
use crate::world::World;
use bytes::Bytes;
use fulcrum_cluster::ClusterMap;
use fulcrum_cluster::keyspace::KeyspaceOptions;
use fulcrum_node::event::Event;
use fulcrum_replication::leaderless::Status;
use fulcrum_types::{ConfigVersion, DataId, Epoch, GroupConfiguration, GroupId, KeyspaceId, Member, NodeId, Sibling};

/// A replacement in progress. The old replica is removed when the new one is in sync.
#[derive(Clone, Copy, Debug)]
pub(super) struct Replacement {
    group: GroupId,
    old: NodeId,
    new: NodeId,
}

impl World {
    /// Returns the options of the run's keyspace.
    pub(super) fn keyspace(&self) -> &KeyspaceOptions {
        &self.plan.map.keyspaces()[&KeyspaceId(1)].options
    }

    /// Returns the current status of a leaderless replica.
    #[must_use]
    pub fn leaderless_status(&self, group: GroupId, node: NodeId) -> Option<Status> {
        let host = &self.hosts[&node];
        host.node.as_ref()?.leaderless_status(group, host.now(self.now))
    }

    /// Returns whether all replicas of a leaderless group are in sync and know the newest configuration.
    pub(crate) fn is_leaderless_settled(&self, group: GroupId) -> bool {
        let stored = self.metadata.read(group);
        let is_settled = |node: &NodeId| {
            self.leaderless_status(group, *node).is_some_and(|status| {
                status.ready && status.version == stored.version && stored.has_member(Member::new(*node, status.data))
            })
        };
        self.leaderless.replacement.is_none() && stored.replicas.iter().all(is_settled)
    }

    /// Returns the keys that have values at a replica, including expired values that are still stored.
    pub(super) fn stored_values(&self, group: GroupId, node: NodeId) -> Option<Vec<(Bytes, Vec<Sibling>)>> {
        self.values_at(group, node, 0)
    }

    /// Returns the keys that have values at a replica, without the values that have expired at `wall_ms`.
    pub(crate) fn values_at(&self, group: GroupId, node: NodeId, wall_ms: u64) -> Option<Vec<(Bytes, Vec<Sibling>)>> {
        let conflicts = self.plan.map.keyspace_of(group)?.options.conflicts;
        let objects = self.hosts[&node].node.as_ref()?.objects(group).ok()??.into_iter();
        let values = objects.map(|(key, object)| (key, object.values(conflicts, wall_ms)));
        Some(values.filter(|(_, values)| !values.is_empty()).collect())
    }

    /// Returns whether all replicas of a leaderless group store the same values.
    pub(crate) fn are_replicas_equal(&self, group: GroupId) -> bool {
        let replicas = self.metadata.read(group).replicas.iter();
        let stored: Option<Vec<_>> = replicas.map(|node| self.stored_values(group, *node)).collect();
        stored.is_some_and(|stored| stored.iter().all(|values| *values == stored[0]))
    }

    /// Describes a leaderless replica, for the report of a failure.
    pub(crate) fn describe_leaderless(&self, group: GroupId, node: NodeId) -> Option<String> {
        let status = self.leaderless_status(group, node)?;
        let objects = self.hosts[&node].node.as_ref()?.objects(group);
        Some(format!("{status:?}\n    {:.10000}", format!("{objects:?}")))
    }

    /// Checks that no replica has stopped and that no scrub has found a difference.
    pub(super) fn check_leaderless_replicas(&mut self) {
        let mut verdict = Ok(());
        for (node, host) in &self.hosts {
            let Some(running) = &host.node else { continue };
            if let Some((group, reason)) = running.status().stopped.first_key_value() {
                verdict = Err(format!("{node} stopped {group}: {reason}"));
            }
            for plan in &self.plan.groups {
                let status = self.leaderless_status(plan.group, *node);
                if status.is_some_and(|status| status.counts.scrub_differences > 0) {
                    verdict = Err(format!("a scrub at {node} found differences in {}", plan.group));
                }
            }
        }
        self.require("convergence (replica damaged)", verdict);
    }

    /// Records that a wall clock, or an outdated reading of it, is wrong by this amount.
    pub(crate) fn note_wall_error(&mut self, offset_ms: i64) {
        let largest = &mut self.leaderless.ledger.wall_error;
        *largest = (offset_ms.unsigned_abs() * MS).max(*largest);
    }

    /// Returns whether at least W replicas of a group would be without their data if `node` lost its disk.
    fn exceeds_quorum_without(&self, group: GroupId, node: NodeId) -> bool {
        let stored = self.metadata.read(group);
        // A new member can lack acknowledged writes until it is ready.
        let is_joining = |node| self.leaderless_status(group, node).is_some_and(|status| !status.ready);
        let is_intact = |member: &&Member| {
            member.node != node && !self.leaderless.lost.contains(&(group, **member)) && !is_joining(member.node)
        };
        let intact = stored.in_sync.iter().filter(is_intact).count();

        let keyspace = self.plan.map.keyspace_of(group);
        let quorum = keyspace.map_or(1, |keyspace| keyspace.options.write_quorum);
        data_nodes(stored).len() >= intact + quorum as usize
    }

    /// Returns whether the plan lets a replica of a leaderless group lose its disk now.
    pub(crate) fn may_lose_leaderless_disk(&self, group: GroupId, node: NodeId) -> bool {
        let settings = self.plan.leaderless.as_ref();
        settings.is_some_and(|settings| settings.loses_too_many_disks) || !self.exceeds_quorum_without(group, node)
    }

    /// Records that a node may have lost acknowledged writes.
    pub(crate) fn note_lost_data(&mut self, node: NodeId) {
        self.note_lost_forks(node);
        for group in self.groups_on(node) {
            if self.plan.mode_of(group).is_ordered() {
                continue;
            }
            self.note_loss(group, node, self.exceeds_quorum_without(group, node));
            let members = self.metadata.read(group).in_sync.iter();
            let lost = members.filter(|member| member.node == node);
            self.leaderless.lost.extend(lost.map(|member| (group, *member)));
        }
    }

    /// Gives a new child its keys, and the losses of its parent. The member `lost` has already lost its fork.
    pub(crate) fn split_ledger(&mut self, parent: GroupId, child: GroupId, lost: Option<Member>) {
        let state = &mut self.leaderless;
        for key in &mut state.ledger.keys {
            key.group = self.plan.map.keyspaces()[&KeyspaceId(1)].group_of(&key.name);
        }

        let losses = state.ledger.losses.clone().into_iter().filter(|loss| loss.group == parent);
        state.ledger.losses.extend(losses.map(|loss| Loss { group: child, ..loss }));
        let hidden = state.on_hidden_disks.clone().into_iter().filter(|(group, _)| *group == parent);
        state.on_hidden_disks.extend(hidden.map(|(_, node)| (child, node)));
        state.lost.extend(lost.map(|member| (child, member)));
    }

    /// Returns whether placement is replacing a replica of a group.
    pub(crate) fn is_replacing(&self, group: GroupId) -> bool {
        self.leaderless.replacement.is_some_and(|replacement| replacement.group == group)
    }

    /// Records that a node has lost the writes that it had not synced.
    pub(crate) fn note_crash(&mut self) {
        self.leaderless.ledger.last_crash = self.now;
    }

    /// Records that a replica is removed.
    pub(super) fn note_removal(&mut self, group: GroupId, node: NodeId) {
        self.note_loss(group, node, false);
        self.wait_causes.note_removal(group, node);
    }

    /// Records the removal of a member that has left by itself, before placement notices it.
    pub(super) fn note_departure(&mut self) {
        if let Some(Replacement { group, old, .. }) = self.leaderless.replacement
            && !data_nodes(self.metadata.read(group)).contains(&old)
        {
            self.note_removal(group, old);
        }
    }

    fn note_loss(&mut self, group: GroupId, node: NodeId, exceeds_quorum: bool) {
        self.leaderless.ledger.losses.push(Loss { at: self.now, group, node, exceeds_quorum });
    }

    /// Forces the start of each replica that waits for an operator. Only the loss of too many disks justifies that
    /// wait.
    pub(super) fn force_stopped_groups(&mut self) {
        for (group, node) in self.all_replicas() {
            let Some(status) = self.leaderless_status(group, node).filter(|status| status.needs_forced_start) else {
                continue;
            };
            if !self.leaderless.ledger.losses.iter().any(|loss| loss.group == group && loss.exceeds_quorum) {
                return self.fail("forced start", format!("{node} has stopped {group} without a loss of writes"));
            }
            self.record.count(Situation::ForcedStart);
            self.deliver(node, Event::ForcePromotion { group, checked: status.version });
        }
    }

    /// Sometimes copies a disk. A node that loses its disk can receive the copy.
    pub(super) fn copy_random_disk(&mut self) {
        let node = self.leaderless.rng.one_of(&self.plan.nodes);
        let is_due = self.injects_faults && self.leaderless.rng.percent(30);
        if let Some(host) = self.hosts.get_mut(&node).filter(|host| is_due && host.disk_copy.is_none()) {
            host.disk_copy = Some((host.disk.survivor(), host.disk_version));
        }
    }

    /// Makes the copy of a disk old enough for the disk version to reveal it. Runs are too short for that otherwise.
    pub(crate) fn age_disk_copy(&mut self, node: NodeId) {
        if let Some(host) = self.hosts.get_mut(&node).filter(|_| self.plan.leaderless.is_some()) {
            host.disk_version += 2;
        }
    }

    /// In some plans, keeps the disk version from revealing that a node has received an older copy of its disk. Its
    /// replicas then count for quorums although they lack writes, so any earlier write may be lost.
    pub(crate) fn hide_older_disk(&mut self, node: NodeId) {
        let hides_older_disks = self.plan.leaderless.as_ref().is_some_and(|settings| settings.hides_older_disks);
        let Some(host) = self.hosts.get_mut(&node).filter(|_| hides_older_disks) else {
            return;
        };

        host.disk_version = 0;
        for (group, replica) in self.all_replicas() {
            self.note_loss(group, replica, true);
            self.leaderless.on_hidden_disks.insert((group, node));
        }
    }

    /// Records that a replica has discarded its data. Only a hidden older disk excuses a loss, because such a replica
    /// accepts writes until a peer reveals the disk.
    pub(crate) fn note_discarded(&mut self, group: GroupId, node: NodeId) {
        if self.leaderless.on_hidden_disks.remove(&(group, node)) {
            self.note_loss(group, node, self.exceeds_quorum_without(group, node));
        }
    }

    /// Takes the next step of a replacement, or sometimes begins one.
    pub(super) fn continue_replacement(&mut self) {
        if self.now < self.metadata.outage_until {
            return;
        }
        let Some(Replacement { group, old, new }) = self.leaderless.replacement else {
            return self.begin_replacement();
        };

        // Placement can be slow, so the group has N + 1 members for a while.
        let is_delayed = self.injects_faults && self.leaderless.rng.percent(75);
        if is_delayed || !self.metadata.read(group).is_in_sync(new) {
            return;
        }

        // With W = 1, placement asks a member to leave, and waits until it has removed itself.
        let stored = self.metadata.read(group);
        if self.keyspace().write_quorum == 1 && stored.is_in_sync(old) {
            if stored.replicas.contains(&old) {
                self.change_replicas(group, |configuration| configuration.replicas.retain(|node| *node != old));
            }
            return;
        }

        self.note_removal(group, old);
        self.leaderless.replacement = None;
        self.record.count(Situation::ReplicaReplaced);
        self.change_replicas(group, |configuration| {
            configuration.replicas.retain(|node| *node != old);
            configuration.in_sync.retain(|member| member.node != old);
        });
    }

    /// Adds a replica to a group. In a quarter of the cases, the node of the old replica crashes for a long time.
    fn begin_replacement(&mut self) {
        let percent = self.plan.leaderless.as_ref().map_or(0, |settings| settings.replacements);
        let rng = &mut self.leaderless.rng;
        let plan = &self.plan.groups[rng.index(self.plan.groups.len())];
        let mut spare = self.plan.nodes.clone();
        spare.retain(|node| !plan.replicas.contains(node));
        let Some(new) = rng.pick(&spare).filter(|_| self.injects_faults && rng.percent(percent)) else {
            return;
        };

        let group = plan.group;
        let old = rng.one_of(&plan.replicas);
        let down_for: Option<Time> = rng.percent(25).then(|| rng.range(SEC, 10 * SEC));

        self.leaderless.replacement = Some(Replacement { group, old, new });
        self.leaderless.has_added_replica = true;
        self.change_replicas(group, |configuration| configuration.replicas.push(new));
        if let Some(duration) = down_for {
            self.crash(old, duration);
        }
    }

    /// Changes the replicas of a group in the cluster map and in its configuration at once.
    pub(crate) fn change_replicas(&mut self, group: GroupId, change: impl FnOnce(&mut GroupConfiguration)) {
        let mut configuration = self.metadata.read(group).clone();
        let before = self.plan.map.replicas(group).to_vec();
        change(&mut configuration);
        let replicas = data_nodes(&configuration);

        let mut map = ClusterMap::clone(&self.plan.map);
        map.set_replicas(group, replicas.clone());
        self.store_map(map, || format!("placement puts {group} on {replicas:?}"));

        let configuration = configuration.stored_in(ConfigVersion(self.plan.map.version().0));
        self.metadata.create(group, configuration.clone());

        let removed = before.into_iter().filter(|node| !replicas.contains(node));
        self.announce_to(removed.chain(replicas.clone()).collect(), group, &configuration);
        if let Some(plan) = self.plan.groups.iter_mut().find(|plan| plan.group == group) {
            plan.replicas = replicas;
        }
    }
}

/// Returns the nodes that keep the data of a group: its replicas, and the members that have not left yet.
fn data_nodes(configuration: &GroupConfiguration) -> Vec<NodeId> {
    let members = configuration.in_sync.iter().map(|member| member.node);
    let leaving = members.filter(|node| !configuration.replicas.contains(node));
    configuration.replicas.iter().copied().chain(leaving).collect()
}

/// Checks a change of a leaderless group's configuration. A replica may change only its own entry of the in-sync set.
/// A new timeline instead changes the epoch and the data ids of all members.
pub(crate) fn check_change(change: &Change) -> Result<(), String> {
    let Change { by, before, after, .. } = change;
    let begins_timeline = after.epoch > before.epoch && !before.in_sync.iter().any(|old| after.has_member(*old));
    let without_own_entry = |configuration: &GroupConfiguration| {
        let mut rest = configuration.clone();
        if begins_timeline {
            rest.epoch = Epoch::ZERO;
            rest.in_sync.iter_mut().for_each(|member| member.data = DataId::ZERO);
        }
        rest.in_sync.retain(|member| member.node != *by);
        rest.stored_in(ConfigVersion::ZERO)
    };

    let is_sorted = after.in_sync.is_sorted_by(|a, b| a.node < b.node);
    let is_member_if_placed = after.replicas.contains(by) == after.is_in_sync(*by);
    if is_sorted && is_member_if_placed && without_own_entry(before) == without_own_entry(after) {
        return Ok(());
    }
    Err(format!("{by} changed {before:?} to {after:?}"))
}
