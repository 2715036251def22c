//! Queries the state of the whole cluster and simulates disk loss.

use super::host::Host;
use super::inspect::{Inspection, hard_state, is_older};
use super::leaderless::OLD_DISK;
use super::plan::GroupPlan;
use super::time::{SEC, Time};
use super::world::{SimulationEvent, World};
use fulcrum_replication::Status;
use fulcrum_types::{DataId, Fsync, GroupConfiguration, GroupId, Member, NodeId, Role};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

impl World {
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
    /// its newest configuration. No slot move may be in progress.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        let is_recorded = |group| self.metadata.read(group).version == self.newest_configuration(group).version;
        let mut groups = self.plan.groups.iter().map(|plan| plan.group);
        let is_unchanging = self.are_moves_done() && self.are_mode_changes_done();
        is_unchanging && groups.all(|group| self.is_group_settled(group) && is_recorded(group))
    }

    /// Returns whether a group has a primary that serves, and all its replicas are in sync.
    pub(super) fn is_group_settled(&self, group: GroupId) -> bool {
        if !self.plan.mode_of(group).is_ordered() {
            return self.is_leaderless_settled(group);
        }
        let configuration = self.newest_configuration(group);
        let led = configuration.primary.and_then(|node| self.status(group, node));
        let ready = led.is_some_and(|s| s.role == Role::Primary && s.ready && s.version == configuration.version);
        // A voting group counts as settled only if all replicas know its latest configuration. Otherwise a failure of
        // the primary could undo the last change of voters.
        let mut replicas = configuration.replicas.iter().filter_map(|node| self.status(group, *node));
        let is_known = !self.plan.mode_of(group).is_voting() || replicas.all(|s| s.version == configuration.version);
        ready
            && is_known
            && configuration.in_sync.len() == configuration.replicas.len()
            && configuration.replicas.iter().all(|node| self.holds_listed_data(&configuration, group, *node))
    }

    /// Returns whether the configuration lists the data id that the node has on disk.
    pub(super) fn holds_listed_data(&self, configuration: &GroupConfiguration, group: GroupId, node: NodeId) -> bool {
        let listed = configuration.in_sync.iter().find(|m| m.node == node);
        listed.is_some_and(|m| Some(m.data) == self.data_on_disk(group, node))
    }

    fn data_on_disk(&self, group: GroupId, node: NodeId) -> Option<DataId> {
        if !self.plan.mode_of(group).is_ordered() {
            return None;
        }
        Some(super::inspect::hard_state(&self.hosts[&node].disk, group).ok()??.data)
    }

    /// Returns whether every replica has applied all entries and has them on disk. The replicas of a leaderless group
    /// must store the same values.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        self.plan.groups.iter().all(|plan| {
            if !self.plan.mode_of(plan.group).is_ordered() {
                return self.are_replicas_equal(plan.group);
            }
            let primary = self.newest_configuration(plan.group).primary;
            let Some(primary) = primary.and_then(|node| self.status(plan.group, node)) else {
                return false;
            };
            plan.replicas.iter().all(|node| {
                let status = self.status(plan.group, *node);
                status
                    .is_some_and(|s| s.last == primary.last && s.applied == s.last.index && s.persisted == s.last.index)
                    && self.hosts[node].disk.pending().is_none()
            })
        })
    }

    /// Returns whether every watch has reached the end of its group's log.
    #[must_use]
    pub fn are_watches_done(&self) -> bool {
        self.watchers.iter().all(|watcher| {
            let primary = self.newest_configuration(watcher.group).primary;
            let led = primary.and_then(|node| self.status(watcher.group, node));
            led.is_some_and(|status| watcher.reached() >= status.last.index)
        })
    }

    /// Describes the state of the cluster, for the report of a failure.
    #[must_use]
    pub fn describe(&self) -> String {
        let mut text = self.describe_moves();
        for GroupPlan { group, replicas, .. } in &self.plan.groups {
            let _ = writeln!(text, "{group}: {:?}", self.newest_configuration(*group));
            for node in replicas {
                if let Some(replica) = self.describe_leaderless(*group, *node) {
                    let _ = writeln!(text, "  {node}: {replica}");
                    continue;
                }
                let _ = match self.status(*group, *node) {
                    None => writeln!(text, "  {node}: off"),
                    Some(s) => writeln!(
                        text,
                        "  {node}: {} {} {} ready {} last {} persisted {} commit {} applied {} compacted {} lease {:?} needs_forced_start {} peers {:?}",
                        s.role,
                        s.epoch,
                        s.version,
                        s.ready,
                        s.last,
                        s.persisted,
                        s.commit,
                        s.applied,
                        s.compacted,
                        s.lease_left,
                        s.needs_forced_start,
                        s.peers
                    ),
                };
            }
        }
        text
    }

    /// Returns whether the node can lose its disk without losing acknowledged writes. In each of the node's groups,
    /// another in-sync replica must still have the data id that the configuration lists for that replica. Voting groups
    /// have a stricter condition, see [`World::survives_loss_of_a_voter`].
    pub(super) fn may_be_wiped(&self, node: NodeId) -> bool {
        self.groups_on(node).into_iter().all(|group| {
            let is_voting = self.plan.mode_of(group).is_voting();
            if is_voting && !self.survives_loss_of_a_voter(group) {
                return false;
            }
            if is_voting && !self.plan.mode_changes {
                return true;
            }
            if !self.plan.mode_of(group).is_ordered() {
                return self.may_lose_leaderless_disk(group, node);
            }
            let mut members = self.metadata.read(group).in_sync.iter();
            members.any(|m| m.node != node && self.is_intact(group, m))
        })
    }

    /// Returns whether a voting group survives the loss of one disk. Every configuration that a replica knows must list
    /// at least three voters, and all of these must have their data.
    fn survives_loss_of_a_voter(&self, group: GroupId) -> bool {
        self.known_voters(group).all(|voters| voters.len() >= 3 && voters.iter().all(|m| self.is_intact(group, m)))
    }

    /// Returns the voters of each configuration that a replica has on its disk or in its memory.
    pub(super) fn known_voters(&self, group: GroupId) -> impl Iterator<Item = Vec<Member>> {
        let replicas = &self.metadata.read(group).replicas;
        let on_disk = replicas.iter().filter_map(move |node| {
            let hard = hard_state(&self.hosts[node].disk, group).ok()??;
            Some(hard.configuration)
        });
        let in_memory = replicas.iter().filter_map(move |node| Some(self.status(group, *node)?.configuration));
        on_disk.chain(in_memory).map(|configuration| configuration.in_sync)
    }

    /// Returns whether an in-sync member certainly still has its data. Its disk must have the data id that the
    /// configuration lists, and must not have been rolled back.
    pub(super) fn is_intact(&self, group: GroupId, member: &Member) -> bool {
        let host = &self.hosts[&member.node];
        // A node that started without the metadata store discards an older disk only when it reaches the store.
        let is_doomed = self.without_store.is_unchecked(member.node) && is_older(&host.disk, host.disk_version);
        let is_reverted = is_doomed || host.reverted.contains(&member.data);
        self.is_sure(member.node) && !is_reverted && self.data_on_disk(group, member.node) == Some(member.data)
    }

    /// Returns whether the data on a node's disk can be trusted. If not every write is synced, the node must be running
    /// and must not have lost power in the last 5 s.
    fn is_sure(&self, node: NodeId) -> bool {
        let host = &self.hosts[&node];
        let settled = host.off_at.is_none_or(|off| self.now > off + 5 * SEC);
        self.plan.fsync == Fsync::Always || (host.node.is_some() && settled)
    }

    /// Crashes a machine and wipes its disk. The machine restarts with an empty disk or an older copy. Its in-flight
    /// requests to the metadata store are dropped, because such a request could remove the last replicas that have the
    /// data from the in-sync set.
    pub fn wipe_now(&mut self, node: NodeId, lasts: Time) {
        self.note_crash_points(node);
        self.note_lost_data(node);
        self.age_disk_copy(node);
        let now = self.now;
        let Some(host) = self.hosts.get_mut(&node) else {
            return;
        };
        host.lose_power(0);
        host.wiped_in = Some(host.boot);
        if host.lose_disk(now) {
            self.record.reached(OLD_DISK);
            self.hide_older_disk(node);
        }
        self.watch.primaries.forget(node);
        self.record.event(now, &[42, node.0], || format!("{node} has lost its disk or received an older copy"));
        let reverted: Vec<DataId> =
            self.groups_on(node).into_iter().filter_map(|group| self.data_on_disk(group, node)).collect();
        if let Some(host) = self.hosts.get_mut(&node) {
            host.reverted.extend(reverted);
        }
        self.queue.at(now + lasts, SimulationEvent::Start(node));
    }

    /// Returns the groups in which a replica lost its disk. Includes the groups that a scale has removed, because nodes
    /// delete the loss certificates of such groups.
    #[must_use]
    pub fn wiped_groups(&self) -> BTreeSet<GroupId> {
        let wiped = |node: &NodeId| self.hosts[node].wiped_in.is_some();
        let groups = self.plan.groups.iter().filter(|g| g.replicas.iter().any(wiped));
        let removed = self.plan.moves.iter().flat_map(|moves| &moves.removed_groups);
        groups.chain(removed).map(|g| g.group).collect()
    }

    /// Checks a node's disk after a crash. Examines the entries that the disk marks as committed.
    pub(super) fn check_disk(&mut self, node: NodeId) {
        for group in self.groups_on(node) {
            if !self.plan.mode_of(group).is_ordered() {
                continue;
            }
            let verdict = match Inspection::of(&self.hosts[&node].disk, group, self.plan.limits()) {
                Err(reason) => Err(format!("{node} cannot read {group}: {reason}")),
                Ok(disk) => self.check_inspected(group, node, &disk),
            };
            self.must("disk after a crash", verdict);
        }
    }

    fn check_inspected(&mut self, group: GroupId, node: NodeId, disk: &Inspection) -> Result<(), String> {
        if let Some(hard) = &disk.hard_state {
            // A change to `sync` discards the epochs of failed elections (rule "failed epochs").
            let (known, may_discard) = (&hard.configuration, self.plan.mode_changes);
            let epoch = if may_discard { known.epoch } else { hard.epoch };
            self.watch.primaries.check_durable(group, node, epoch, known.version)?;
        }
        if self.plan.mode_of(group).may_lose_writes() { Ok(()) } else { self.watch.agreement.check(group, node, disk) }
    }
}

impl Host {
    /// Returns whether the node lost its disk during or after incarnation `boot`. If so, the simulation must drop that
    /// incarnation's requests to the metadata store.
    #[must_use]
    pub fn is_void(&self, boot: fulcrum_types::BootId) -> bool {
        self.wiped_in.is_some_and(|last| boot <= last)
    }
}
