//! The properties that must hold while faults remain.

use super::LastingFault;
use crate::environment::network::Endpoint;
use crate::environment::rng::Rng;
use crate::environment::time::{MS, SEC, Time, WALL_ORIGIN_MS};
use crate::plan::features::Feature;
use crate::run::situations::Situation;
use crate::workloads::transactions::checks::unfinished_at_primaries;
use crate::workloads::transactions::workload::CoordinatorRequest;
use crate::world::World;
use fulcrum_replication::Status;
use fulcrum_two_phase::Reply;
use fulcrum_types::{
    CommitRequest, GroupId, InKeyspace, Index, KeyWrite, Level, Mutation, NodeId, Operation, Priority, Query,
    ReadRequest, TransactionId, WriteOp, WriteRequest,
};
use std::collections::BTreeMap;

/// Property: a group serves while faults remain.
pub const SERVES: &str = "liveness (every group serves)";
/// Property: repairs end while faults remain.
pub const REPAIRS_END: &str = "liveness (every repair ends)";
/// Property: splits end while faults remain.
pub const SPLITS_END: &str = "liveness (every split ends)";
/// Property: transactions commit while faults remain.
pub const COMMITS: &str = "liveness (transactions commit)";
/// Property: the groups resolve all transactions while faults remain.
pub const RESOLVES: &str = "liveness (every transaction is resolved)";

/// The groups must serve for this long without interruption.
const STABLE_FOR: Time = 2 * SEC;
const PROBE_EVERY: Time = 200 * MS;
/// The client id in the transactions of the check. No other client has it.
const PROBE_CLIENT: u64 = 9_002;

/// Why a check has not passed yet: the property, and the reason.
type Stall = (&'static str, String);

impl World {
    /// Repeats a check until it has passed for `stable_for`. Fails the run after the time limit for a recovery.
    fn await_property(&mut self, stable_for: Time, mut check: impl FnMut(&mut Self) -> Result<(), Stall>) {
        let start = self.now;
        let mut last_stall = start;
        while self.failure.is_none() && self.now <= last_stall + stable_for {
            self.run_until(self.now + PROBE_EVERY);
            self.relay_store_calls();
            let Err((property, reason)) = check(self) else { continue };

            // Under load, a replica may never catch up if the allowed lag is very small.
            last_stall = self.now;
            if self.now > start + self.plan.recovery_limit / 2 {
                self.has_load = false;
                self.admit_necessary_nodes();
            }
            if self.now > start + self.plan.recovery_limit {
                let faults = format!("faults: {:?}; store down: {}", self.lasting_faults, self.metadata.is_unreachable);
                self.fail(property, format!("{reason}\n{faults}\n{}", self.describe()));
            }
        }
    }

    // ---- splits ----

    /// Plans another split, and waits until the map has decided or aborted all splits.
    pub(super) fn await_splits(&mut self) {
        if self.plan.splits.is_none() {
            return;
        }
        self.plan_random_split();
        self.await_property(0, |world| {
            let planned = world.plan.map.split_plans().next();
            planned.map_or(Ok(()), |(parent, _)| Err((SPLITS_END, format!("the split of {parent} has not ended"))))
        });
        if self.failure.is_none() && !self.lasting_faults.is_empty() {
            self.record.count(Situation::SplitEndedWithLastingFaults);
        }
    }

    /// Keeps the metadata store down during a further split. Voting groups must serve all other slots.
    pub(super) fn await_groups_during_split_outage(&mut self, rng: &mut Rng) {
        let are_voting = self.plan.groups.iter().all(|plan| self.plan.mode_of(plan.group).is_voting());
        if self.plan.has(Feature::SplitOutage) && are_voting && self.begin_split_outage(rng).is_some() {
            self.await_groups();
        }
    }

    // ---- transactions ----

    /// Commits one transaction, and lets the coordinator of a second one die. Then waits until all are resolved.
    pub(super) fn await_transactions(&mut self, rng: &mut Rng) {
        if self.plan.transactions.is_none() {
            return;
        }
        self.await_property(0, |world| match world.commit_probe() {
            Some(Reply::Committed { .. }) => Ok(()),
            other => Err((COMMITS, format!("a transaction over all groups ends with {other:?}"))),
        });

        self.has_load = false;
        self.transactions.coordinators[0].crashes_before = Some(rng.one_of(&["decide commit", "resolve"]));
        self.commit_probe();
        self.transactions.coordinators[0].crashes_before = None;

        self.await_property(0, |world| match unfinished_at_primaries(world).first() {
            Some((group, unfinished)) => Err((RESOLVES, format!("{group} still has {unfinished:?}"))),
            None => Ok(()),
        });
        if self.failure.is_none() && !self.lasting_faults.is_empty() {
            self.record.count(Situation::ResolvedWithLastingFaults);
        }
    }

    /// Deletes a key of each group in one transaction. Returns the response of the first coordinator, unless it fails.
    fn commit_probe(&mut self) -> Option<Reply> {
        let writes = self.plan.groups.iter().filter_map(|plan| {
            let what = KeyWrite { key: self.unused_key(plan.group, "probe")?, mutation: Mutation::Delete };
            Some(InKeyspace { keyspace: self.plan.map.keyspace(plan.keyspace)?.name.clone(), what })
        });

        let id = TransactionId::new(WALL_ORIGIN_MS + self.now / MS + self.ids_ahead_ms(), PROBE_CLIENT, self.now);
        let commit = CommitRequest {
            id,
            priority: Priority(id),
            reads: Vec::new(),
            ranges: Vec::new(),
            conditions: Vec::new(),
            fences: Vec::new(),
            writes: writes.collect(),
            session: Default::default(),
        };
        self.call_from_script(0, CoordinatorRequest::Commit(Box::new(commit)))?.ok()
    }

    // ---- groups ----

    /// Waits until all groups serve, and have ended their repairs.
    pub(super) fn await_groups(&mut self) {
        let mut commits = BTreeMap::new();
        self.await_property(STABLE_FOR, |world| {
            let groups: Vec<GroupId> = world.plan.groups.iter().map(|plan| plan.group).collect();
            groups.into_iter().try_for_each(|group| world.check_group_is_live(group, &mut commits))
        });
    }

    /// `commits` has the commit index of each ordered group at the previous call.
    fn check_group_is_live(&mut self, group: GroupId, commits: &mut BTreeMap<GroupId, Index>) -> Result<(), Stall> {
        if !self.plan.mode_of(group).is_ordered() {
            let mut core = self.metadata.read(group).replicas.clone();
            core.retain(|node| !self.lasting_faults.contains_key(node));
            self.check_leaderless_repair(group, &core)?;
            return core.into_iter().try_for_each(|node| self.probe(group, node));
        }

        let primary = self.newest_configuration(group).primary.ok_or((SERVES, format!("{group} has no primary")))?;
        self.probe(group, primary)?;
        let status = self.status(group, primary).ok_or((SERVES, format!("{primary} is down")))?;
        let earlier_commit = commits.insert(group, status.commit).unwrap_or_default();
        self.check_ordered_repair(group, primary, &status, earlier_commit)
    }

    /// Deletes and reads a key.
    fn probe(&mut self, group: GroupId, node: NodeId) -> Result<(), Stall> {
        let Some(key) = self.unused_key(group, "probe") else { return Ok(()) };

        let write = WriteRequest::new(None, vec![WriteOp::new(key.clone(), Mutation::Delete)]);
        let level = if self.plan.mode.is_ordered() { self.strongest_level() } else { Level::Session };
        let read = ReadRequest::new(level, Query::get(vec![key]));
        for operation in [Operation::Write(vec![write]), Operation::Read(read)] {
            let response = self.call_node(node, group, operation, SEC + self.plan.travel());
            response.map_err(|error| (SERVES, format!("{node} answers for {group}: {error}")))?;
        }
        Ok(())
    }

    /// Each replica with a working disk and two-way links to the primary must be a member, and keep up.
    fn check_ordered_repair(
        &self,
        group: GroupId,
        primary: NodeId,
        of_primary: &Status,
        commit: Index,
    ) -> Result<(), Stall> {
        let reaches = |other| self.network.connects(Endpoint::Node(primary), other);
        let can_admit = self.plan.mode_of(group).is_voting() || reaches(Endpoint::Metadata);

        for node in of_primary.configuration.replicas.iter().copied() {
            let is_broken =
                matches!(self.lasting_faults.get(&node), Some(LastingFault::Down | LastingFault::HangingDisk));
            if is_broken || !reaches(Endpoint::Node(node)) {
                continue;
            }
            if self.status(group, node).is_none_or(|status| status.applied < commit) {
                return Err((REPAIRS_END, format!("{node} has not applied entry {commit} of {group}")));
            }
            if can_admit && !self.holds_listed_data(&of_primary.configuration, group, node) {
                return Err((REPAIRS_END, format!("{node} is no member of {group}")));
            }
        }
        Ok(())
    }

    /// Each replica in the core must be ready. Without load, they must also store the same values.
    fn check_leaderless_repair(&mut self, group: GroupId, core: &[NodeId]) -> Result<(), Stall> {
        let is_ready = |node: &&NodeId| self.leaderless_status(group, **node).is_some_and(|status| status.ready);
        if let Some(node) = core.iter().find(|node| !is_ready(node)) {
            return Err((REPAIRS_END, format!("{node} is not ready in {group}")));
        }

        self.has_load = false;
        // Expired values are invisible, and can stay stored while a replica is unreachable.
        let stored: Vec<_> = core.iter().map(|node| self.values_at(group, *node, u64::MAX)).collect();
        if stored.iter().any(|values| *values != stored[0]) {
            return Err((REPAIRS_END, format!("{core:?} store different values in {group}")));
        }
        Ok(())
    }
}
