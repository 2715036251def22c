//! The placement state machine: its timers, its limits and the order of its decisions.
//!
//! Each [`Placement::step`] first updates the timers from the cluster state. It then decides, in this order:
//!
//! 1. to release the data of former replicas, and to remove surplus replicas;
//! 2. to **rebuild** the replicas of lost or draining nodes elsewhere, and to **move** those outside their zones;
//! 3. to **split** groups;
//! 4. to **relocate** replicas, which evens out healthy nodes;
//! 5. to **transfer** primary roles: away from draining nodes, for balance, and into the keyspace's primary zone.
//!
//! `Turn` chooses the repairs, and `Balancer` the changes for balance. This file decides when they may start.

use crate::assessment::rebuilds_of;
use crate::balance::Balancer;
use crate::cluster_state::ClusterState;
use crate::disks::Disks;
use crate::effect::{Effect, RebuildBlocked, Shift};
use crate::moves::forget_former_nodes;
use crate::splits::Splitter;
use crate::stalls::{Rebuild, Stalls};
use crate::turn::Turn;
use fulcrum_types::{Epoch, GroupId, Mono, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A transfer of the primary role that has not completed after this time counts as failed.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent transfers.
const TRANSFERS_MAX: usize = 8;
/// Each `rebalance_interval` allows one transfer per this many groups.
const GROUPS_PER_TRANSFER: usize = 16;
/// Maximum number of relocations that one step starts. Each needs a search through all replicas.
const RELOCATIONS_PER_STEP: usize = 8;
/// How long a rebuild counts towards the limit of concurrent rebuilds. A slower rebuild continues, but no longer blocks
/// new ones.
const REBUILD_COUNTS_FOR: Duration = Duration::from_secs(1800);

/// A requested transfer of the primary role.
#[derive(Clone, Copy, Debug)]
struct Transfer {
    to: NodeId,
    since: Mono,
}

/// The placement state machine. It keeps only the results of its last step and some timers, such as how long each node
/// has had no lease.
#[derive(Clone, Debug)]
pub struct Placement {
    /// Maximum time between two steps. After a longer gap, placement resets the timers that measure how long each node
    /// has had no lease.
    gap_max: Duration,
    last_step: Option<Mono>,
    /// When each dead node was first seen without a lease.
    dead_since: BTreeMap<NodeId, Mono>,
    /// The epoch of each group at the last step.
    epochs: BTreeMap<GroupId, Epoch>,
    /// Time of the last observed failover of any group.
    last_failover: Option<Mono>,
    /// When each running rebuild was first seen.
    rebuilding_since: BTreeMap<Rebuild, Mono>,
    /// The rebuilds that the last step found complete.
    rebuilt: Vec<Rebuild>,
    /// When each group last had a failover, a failed transfer, or no member in its primary zone.
    last_disturbance: BTreeMap<GroupId, Mono>,
    /// The transfers of the primary role that are in progress.
    transfers: BTreeMap<GroupId, Transfer>,
    /// The earliest time for the next transfer that balances the primaries.
    next_transfer: Mono,
    rebuild_blocked: Option<RebuildBlocked>,
    stalls: Stalls,
    balancer: Balancer,
    splitter: Splitter,
}

impl Placement {
    /// Creates a state machine that has observed nothing yet. The caller must call [`Placement::step`] at least once
    /// per `gap_max`.
    #[must_use]
    pub fn new(gap_max: Duration) -> Self {
        Self {
            gap_max,
            last_step: None,
            dead_since: BTreeMap::new(),
            epochs: BTreeMap::new(),
            last_failover: None,
            rebuilding_since: BTreeMap::new(),
            rebuilt: Vec::new(),
            last_disturbance: BTreeMap::new(),
            transfers: BTreeMap::new(),
            next_transfer: Mono::default(),
            rebuild_blocked: None,
            stalls: Stalls::default(),
            balancer: Balancer::default(),
            splitter: Splitter::default(),
        }
    }

    /// Why the last step could not start rebuilds for under-replicated groups. `None` if nothing blocked them.
    #[must_use]
    pub fn rebuild_blocked(&self) -> Option<&RebuildBlocked> {
        self.rebuild_blocked.as_ref()
    }

    /// Rebuilds that were completed between the last two steps.
    #[must_use]
    pub fn rebuilt(&self) -> &[Rebuild] {
        &self.rebuilt
    }

    /// Whether the last step found replicas that should be relocated, or relocations in progress.
    #[must_use]
    pub fn is_unbalanced(&self) -> bool {
        self.balancer.unbalanced
    }

    /// The number of groups that should split, including those with a plan and those that must wait.
    #[must_use]
    pub fn splits_wanted(&self) -> usize {
        self.splitter.splits_wanted()
    }

    /// Whether splits are in progress. They are short, so the next step should follow soon.
    #[must_use]
    pub fn is_splitting(&self) -> bool {
        self.splitter.is_splitting()
    }

    /// Evaluates a cluster state and returns the necessary changes. If the caller does not carry out a change, a later
    /// step returns it again.
    pub fn step(&mut self, now: Mono, cluster_state: &ClusterState, effects: &mut Vec<Effect>) {
        self.observe_nodes(now, cluster_state);
        self.observe_epochs(now, cluster_state);
        self.end_transfers(now, cluster_state);
        self.observe_rebuilds(now, cluster_state);
        let disks = Disks::reported(&cluster_state.measured);
        let stalled = self.stalls.observe(now, cluster_state, &disks);
        self.balancer.observe(now, cluster_state, &disks, &stalled);
        self.splitter.observe(now, cluster_state);

        // A step changes each group at most once, so repairs come before balancing.
        let relocations = self.balancer.relocations.clone();
        let mut turn = Turn::new(self.lost_nodes(now, cluster_state), stalled, relocations, cluster_state, disks);
        self.count_copies(now, &mut turn);
        turn.release(effects);
        turn.remove(effects);
        self.rebuild(&mut turn, effects);
        self.splitter.plan(now, &mut turn, |group| self.transfers.contains_key(&group), effects);
        self.relocate(now, &mut turn, effects);
        self.start_transfers(now, &turn, effects);
        self.return_to_primary_zones(now, &turn, effects);
        forget_former_nodes(cluster_state, effects);

        self.last_step = Some(now);
    }

    /// Records when each dead node was first seen without a lease. A gap between steps longer than `gap_max` resets
    /// these times.
    fn observe_nodes(&mut self, now: Mono, cluster_state: &ClusterState) {
        if self.last_step.is_none_or(|last_step| now.since(last_step) > self.gap_max) {
            self.dead_since.clear();
        }
        self.dead_since.retain(|node, _| cluster_state.nodes.get(node).is_some_and(|entry| !entry.alive));
        for (node, _) in cluster_state.nodes.iter().filter(|(_, entry)| !entry.alive) {
            self.dead_since.entry(*node).or_insert(now);
        }
    }

    /// Detects failovers. A new epoch counts as a failover unless placement itself requested the transfer. The first
    /// step counts every group as failed over.
    fn observe_epochs(&mut self, now: Mono, cluster_state: &ClusterState) {
        self.epochs.retain(|group, _| cluster_state.groups.contains_key(group));
        self.last_disturbance.retain(|group, _| cluster_state.groups.contains_key(group));

        for (id, group) in &cluster_state.groups {
            let configuration = &group.configuration;
            let was_requested =
                self.transfers.get(id).is_some_and(|transfer| Some(transfer.to) == configuration.primary);
            let before = self.epochs.insert(*id, configuration.epoch);
            let is_new_child = before.is_none() && group.parent.is_some() && self.last_step.is_some();
            if before == Some(configuration.epoch) || was_requested || is_new_child {
                continue;
            }

            self.last_failover = Some(now);
            // The first election of a new group is no disturbance.
            let had_primary = before.is_some_and(|epoch| epoch > Epoch::ZERO);
            if self.last_step.is_none() || had_primary {
                self.last_disturbance.insert(*id, now);
            }
        }
    }

    /// Forgets the transfers that have completed or timed out.
    fn end_transfers(&mut self, now: Mono, cluster_state: &ClusterState) {
        self.transfers.retain(|id, transfer| {
            let primary = cluster_state.groups.get(id).and_then(|group| group.configuration.primary);
            let is_pending = primary.is_some_and(|primary| primary != transfer.to);
            let has_failed = is_pending && now.since(transfer.since) > TRANSFER_TIMEOUT;
            if has_failed {
                self.last_disturbance.insert(*id, now);
            }
            is_pending && !has_failed
        });
    }

    /// Records which rebuilds have started or completed since the last step.
    fn observe_rebuilds(&mut self, now: Mono, cluster_state: &ClusterState) {
        let mut running = BTreeSet::new();
        for (id, group) in &cluster_state.groups {
            running.extend(rebuilds_of(cluster_state, group).map(|node| Rebuild { group: *id, node }));
        }

        // A rebuild is complete once its learner is in sync.
        let in_sync = |rebuild: &&Rebuild| {
            let entry = cluster_state.groups.get(&rebuild.group);
            entry.is_some_and(|entry| entry.configuration.is_in_sync(rebuild.node))
        };
        self.rebuilt = self.rebuilding_since.keys().filter(in_sync).copied().collect();

        self.rebuilding_since.retain(|rebuild, _| running.contains(rebuild));
        for rebuild in running {
            self.rebuilding_since.entry(rebuild).or_insert(now);
        }
    }

    /// Returns the nodes that have had no lease for `rebuild_after`.
    fn lost_nodes(&self, now: Mono, cluster_state: &ClusterState) -> BTreeSet<NodeId> {
        let rebuild_after = cluster_state.settings.rebuild_after;
        self.dead_since.iter().filter(|(_, since)| now.since(**since) >= rebuild_after).map(|(node, _)| *node).collect()
    }

    /// Starts rebuilds, and records what blocks the others. Starts moves unless a repair waits for its turn.
    fn rebuild(&mut self, turn: &mut Turn, effects: &mut Vec<Effect>) {
        self.rebuild_blocked = RebuildBlocked::by_outage(turn.cluster_state);
        if self.rebuild_blocked.is_some() {
            return;
        }

        let without_node = turn.rebuild(effects);
        if !turn.is_repair_waiting {
            turn.start_moves(effects);
        }
        self.rebuild_blocked = turn.blocked_by_only_copies();
        if self.rebuild_blocked.is_none() && !without_node.is_empty() {
            self.rebuild_blocked = Some(RebuildBlocked::NoRoom { groups: without_node });
        }
    }

    /// Counts the running rebuilds and relocations towards the limits of their machines.
    fn count_copies(&self, now: Mono, turn: &mut Turn) {
        for (rebuild, since) in &self.rebuilding_since {
            if now.since(*since) < REBUILD_COUNTS_FOR && !turn.stalled.contains(rebuild) {
                turn.copies.add(rebuild.group, rebuild.node);
            }
        }
    }

    /// Adds the learners of new relocations. [`Turn::remove`] later removes the replicas that they replace.
    fn relocate(&mut self, now: Mono, turn: &mut Turn, effects: &mut Vec<Effect>) {
        if turn.is_repair_waiting {
            return self.balancer.cancel_copies(turn.cluster_state);
        }

        let is_outage = matches!(self.rebuild_blocked, Some(RebuildBlocked::TooManyGone { .. }));
        let may_start = !is_outage && self.is_cooled_down(now, turn) && self.transfers.is_empty();
        let max_starts = if may_start { RELOCATIONS_PER_STEP } else { 0 };
        self.balancer.relocate(now, turn, max_starts, effects);
    }

    /// Whether `failover_cooldown` has passed since the last failover of any group.
    fn is_cooled_down(&self, now: Mono, turn: &Turn) -> bool {
        let cooldown = turn.cluster_state.settings.failover_cooldown;
        self.last_failover.is_none_or(|time| now.since(time) >= cooldown)
    }

    /// Starts primary transfers, unless some are in progress. Moving primaries off draining nodes takes priority
    /// over balancing.
    fn start_transfers(&mut self, now: Mono, turn: &Turn, effects: &mut Vec<Effect>) {
        if !self.transfers.is_empty() {
            return;
        }

        let count = transfers_per_interval(turn).min(TRANSFERS_MAX);
        let mut shifts = Vec::from_iter(turn.primaries_that_must_go().take(count));
        if shifts.is_empty() && self.may_balance(now, turn) {
            shifts = self.balancer.best_transfers(turn, count);
        }
        for shift in shifts {
            self.request_transfer(now, turn, shift, effects);
        }
    }

    /// Transfers primaries into their primary zones. A group waits for `failover_cooldown` after a disturbance,
    /// so that a zone that fails repeatedly does not cause a failover each time.
    fn return_to_primary_zones(&mut self, now: Mono, turn: &Turn, effects: &mut Vec<Effect>) {
        let cluster_state = turn.cluster_state;
        for (id, group) in &cluster_state.groups {
            // The cooldown starts again in every step in which the zone has no suitable member.
            let Some(from) = cluster_state.misplaced_primary(group) else { continue };
            let Some(to) = turn.successor_in_primary_zone(*id, group) else {
                self.last_disturbance.insert(*id, now);
                continue;
            };

            let cooldown = cluster_state.settings.failover_cooldown;
            let has_cooled_down = self.last_disturbance.get(id).is_none_or(|time| now.since(*time) >= cooldown);
            let is_free = !self.transfers.contains_key(id) && !turn.changed_groups.contains(id);
            if has_cooled_down && is_free && cluster_state.is_alive(from) && self.transfers.len() < TRANSFERS_MAX {
                self.request_transfer(now, turn, Shift { group: *id, from, to }, effects);
            }
        }
    }

    /// Requests a transfer, and starts its timeout and the interval until the next one.
    fn request_transfer(
        &mut self,
        now: Mono,
        turn: &Turn,
        Shift { group, from, to }: Shift,
        effects: &mut Vec<Effect>,
    ) {
        self.transfers.insert(group, Transfer { to, since: now });
        let share = (self.transfers.len() as f64 / transfers_per_interval(turn) as f64).min(1.0);
        self.next_transfer = now + turn.cluster_state.settings.rebalance_interval.mul_f64(share);
        effects.push(Effect::HandOver { group, from, to });
    }

    /// Whether placement may transfer a primary to balance the load. There must be no recent failover, and the step
    /// must be [quiet](Turn::is_quiet). Also, the last transfers' share of `rebalance_interval` must have passed.
    fn may_balance(&self, now: Mono, turn: &Turn) -> bool {
        let enabled = !turn.cluster_state.settings.rebalance_interval.is_zero();
        enabled && self.is_cooled_down(now, turn) && turn.is_quiet() && now >= self.next_transfer
    }
}

fn transfers_per_interval(turn: &Turn) -> usize {
    turn.cluster_state.groups.len().div_ceil(GROUPS_PER_TRANSFER)
}
