//! Queries the state of the whole cluster.

use super::World;
use crate::checks::disks::hard_state;
use crate::plan::GroupPlan;
use bytes::Bytes;
use fulcrum_node::UnfinishedTransactions;
use fulcrum_replication::Status;
use fulcrum_types::{DataId, GroupConfiguration, GroupId, NodeId, Role};
use std::collections::{BTreeMap, BTreeSet};

impl World {
    /// Returns the groups that have a replica on a node.
    pub(crate) fn groups_on(&self, node: NodeId) -> Vec<GroupId> {
        self.plan.groups.iter().filter(|plan| plan.replicas.contains(&node)).map(|plan| plan.group).collect()
    }

    /// Returns the replicas of all groups.
    pub(crate) fn all_replicas(&self) -> Vec<(GroupId, NodeId)> {
        let groups = self.plan.groups.iter();
        groups.flat_map(|plan| plan.replicas.iter().map(|node| (plan.group, *node))).collect()
    }

    /// Returns a key of a group that starts with a prefix which no client uses. No planned split moves it.
    pub(crate) fn unused_key(&self, group: GroupId, prefix: &str) -> Option<Bytes> {
        let keyspace = self.plan.map.keyspace_of(group)?;
        let is_moving = |key: &Bytes| {
            keyspace.scaling.plans.get(&group).is_some_and(|plan| plan.slots.contains(keyspace.slot_of(key)))
        };
        let mut keys = (0..).map(|number| Bytes::from(format!("{prefix} {number}")));
        keys.find(|key| keyspace.group_of(key) == group && !is_moving(key))
    }

    /// Returns the unfinished transactions of a running replica, if it has any.
    pub(crate) fn unfinished_at(&self, group: GroupId, node: NodeId) -> Option<UnfinishedTransactions> {
        let unfinished = self.hosts[&node].node.as_ref()?.unfinished(group).ok()??;
        (unfinished != UnfinishedTransactions::default()).then_some(unfinished)
    }

    /// Returns the current status of a replica.
    #[must_use]
    pub fn status(&self, group: GroupId, node: NodeId) -> Option<Status> {
        let host = &self.hosts[&node];
        host.node.as_ref()?.group_status(group, host.now(self.now))
    }

    /// Returns the newest configuration of a group. Voting groups change theirs without the metadata store, so one of
    /// their replicas can know a newer configuration than the store.
    #[must_use]
    pub fn newest_configuration(&self, group: GroupId) -> GroupConfiguration {
        let stored = self.metadata.read(group).clone();
        if !self.plan.mode_of(group).is_voting() {
            return stored;
        }
        let replicas = stored.replicas.iter().filter_map(|node| self.status(group, *node));
        let newest = replicas.map(|status| status.configuration).max_by_key(|known| known.version);
        newest.filter(|known| known.version > stored.version).unwrap_or(stored)
    }

    /// Returns the primary of each group that has one.
    #[must_use]
    pub fn primaries(&self) -> BTreeMap<GroupId, NodeId> {
        let groups = self.plan.groups.iter().map(|plan| plan.group);
        groups.filter_map(|group| Some((group, self.newest_configuration(group).primary?))).collect()
    }

    /// Returns whether every group has a primary that serves, all its replicas are in sync, and the metadata store has
    /// its newest configuration. No split may be in progress.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let is_recorded = |group| self.metadata.read(group).version == self.newest_configuration(group).version;
        let mut groups = self.plan.groups.iter().map(|plan| plan.group);
        let is_unchanging = self.are_splits_done() && self.are_mode_changes_done();
        is_unchanging && groups.all(|group| self.is_group_settled(group) && is_recorded(group))
    }

    /// Returns whether a group has a primary that serves, and all its replicas are in sync.
    pub(crate) fn is_group_settled(&self, group: GroupId) -> bool {
        if !self.plan.mode_of(group).is_ordered() {
            return self.is_leaderless_settled(group);
        }
        let configuration = self.newest_configuration(group);
        let of_primary = configuration.primary.and_then(|node| self.status(group, node));
        let ready = of_primary.is_some_and(|status| {
            status.role == Role::Primary && status.ready && status.version == configuration.version
        });
        // A voting group counts as settled only if all replicas know its latest configuration. Otherwise a failure of
        // the primary could undo the last change of voters.
        let mut replicas = configuration.replicas.iter().filter_map(|node| self.status(group, *node));
        let is_known =
            !self.plan.mode_of(group).is_voting() || replicas.all(|status| status.version == configuration.version);
        ready
            && is_known
            && configuration.in_sync.len() == configuration.replicas.len()
            && configuration.replicas.iter().all(|node| self.holds_listed_data(&configuration, group, *node))
    }

    /// Returns whether the configuration lists the data id that the node has on disk.
    pub(crate) fn holds_listed_data(&self, configuration: &GroupConfiguration, group: GroupId, node: NodeId) -> bool {
        let listed = configuration.in_sync.iter().find(|member| member.node == node);
        listed.is_some_and(|member| Some(member.data) == self.data_on_disk(group, node))
    }

    /// Returns the data id that an ordered replica has on its disk.
    pub(crate) fn data_on_disk(&self, group: GroupId, node: NodeId) -> Option<DataId> {
        if !self.plan.mode_of(group).is_ordered() {
            return None;
        }
        Some(hard_state(&self.hosts[&node].disk, group).ok()??.data)
    }

    /// Returns whether every replica has applied all entries and has them on disk. The replicas of a leaderless group
    /// must store the same values.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        self.plan.groups.iter().all(|plan| self.is_group_quiet(plan))
    }

    pub(crate) fn is_group_quiet(&self, plan: &GroupPlan) -> bool {
        if !self.plan.mode_of(plan.group).is_ordered() {
            return self.are_replicas_equal(plan.group);
        }

        let primary = self.newest_configuration(plan.group).primary;
        let Some(Status { last, .. }) = primary.and_then(|node| self.status(plan.group, node)) else { return false };
        let has_all =
            |status: Status| status.last == last && status.applied == last.index && status.persisted == last.index;
        let is_synced = |node| self.hosts[node].disk.pending().is_none();
        plan.replicas.iter().all(|node| self.status(plan.group, *node).is_some_and(has_all) && is_synced(node))
    }

    /// Returns whether every watch has reached the end of its group's log.
    #[must_use]
    pub fn are_watches_done(&self) -> bool {
        self.watchers.iter().all(|watcher| {
            let primary = self.newest_configuration(watcher.group).primary;
            let of_primary = primary.and_then(|node| self.status(watcher.group, node));
            of_primary.is_some_and(|status| watcher.reached() >= status.last.index)
        })
    }

    /// Describes the state of the cluster, for the report of a failure.
    #[must_use]
    pub fn describe(&self) -> String {
        let mut text = self.describe_splits();
        for GroupPlan { group, replicas, .. } in &self.plan.groups {
            text += &format!("{group}: {:?}\n", self.newest_configuration(*group));
            for node in replicas {
                let replica = self.describe_leaderless(*group, *node).or_else(|| self.describe_ordered(*group, *node));
                text += &format!("  {node}: {}\n", replica.as_deref().unwrap_or("off"));
            }
        }
        text
    }

    fn describe_ordered(&self, group: GroupId, node: NodeId) -> Option<String> {
        let status = self.status(group, node)?;
        let Status { role, epoch, version, ready, last, persisted, commit, applied, compacted, .. } = &status;
        let Status { lease_left, needs_forced_start, peers, .. } = &status;
        Some(format!(
            "{role} {epoch} {version} ready {ready} last {last} persisted {persisted} commit {commit} applied {applied} \
             compacted {compacted} lease {lease_left:?} needs_forced_start {needs_forced_start} peers {peers:?} \
             history after {:?}",
            self.kept_after(group, node)
        ))
    }

    /// Returns the groups in which a replica lost its disk.
    #[must_use]
    pub fn wiped_groups(&self) -> BTreeSet<GroupId> {
        let wiped = |node: &NodeId| self.hosts[node].wiped_in.is_some();
        let groups = self
            .plan
            .groups
            .iter()
            .filter(|plan| plan.replicas.iter().chain(self.former_replicas(plan.group)).any(wiped));
        groups.map(|plan| plan.group).collect()
    }

    /// Returns the members that have applied the group's whole log themselves, and have never lost their disks.
    pub(crate) fn original_members(&self, group: GroupId) -> impl Iterator<Item = NodeId> {
        let members = self.metadata.read(group).in_sync.iter().map(|member| member.node);
        members.filter(move |node| self.hosts[node].wiped_in.is_none() && !self.rebuilt.contains_key(&(group, *node)))
    }

    /// Returns whether a group was the parent or the child of a split.
    pub(crate) fn has_split(&self, group: GroupId) -> bool {
        self.plan.map.keyspace_of(group).is_some_and(|keyspace| keyspace.scaling.has_split(group))
    }
}
