//! Finds the most useful relocation.
//!
//! A relocation needs ample room, a machine of its own in the keyspace's zones, and a spread over zones that is at
//! least as wide as before. It has one of three uses, in this order of priority:
//!
//! 1. It widens the spread over zones.
//! 2. It relieves an overfull disk. Small replicas leave last, but they leave: on a full disk, they fall behind.
//! 3. It evens out the weights, and keeps its destination below the limit for overfull disks.
//!
//! No use undoes a higher one, so relocations end. The last replica with the pin of a cut leaves only an overfull disk.

use crate::choose::{Load, Neighbours};
use crate::cluster_state::GroupEntry;
use crate::disks::Disk;
use crate::effect::Shift;
use crate::space::Fit;
use crate::turn::Turn;
use crate::weights::{Total, Totals, Weight};
use fulcrum_types::{GroupId, NodeId};
use std::cmp::Reverse;

/// Orders relocations by their benefit. The fields are compared in this order, and a higher rank is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// How much wider the group is spread over zones.
    zone_gain: usize,
    /// Present if the replica leaves an overfull disk.
    relief: Option<Relief>,
    /// See [`Weight::gain`].
    balance_gain: Option<i64>,
    /// A backup replica is preferred, because it needs no transfer of the primary role.
    moves_backup: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Relief {
    /// Whether the destination will need no relief itself.
    is_lasting: bool,
    bytes: u64,
}

/// What the search needs to know about a node. It compares every replica with every node, so it looks that up once.
struct Candidate<'a> {
    node: NodeId,
    load: &'a Load,
    disk: Disk,
    total: Total,
}

impl<'a> Candidate<'a> {
    fn new(turn: &'a Turn, totals: &Totals, node: NodeId) -> Self {
        Self { node, load: &turn.loads[&node], disk: turn.disks.of(node), total: totals.of(node) }
    }
}

/// The best relocation among the groups that were considered so far.
pub(super) struct Search<'a> {
    turn: &'a Turn<'a>,
    totals: &'a Totals,
    /// The totals of the groups without a primary zone.
    unconstrained: &'a Totals,
    targets: Vec<Candidate<'a>>,
    /// No target offers a higher gain than this one would.
    ideal_target: Total,
    best: Option<(Rank, Reverse<Shift>)>,
}

impl<'a> Search<'a> {
    pub(super) fn new(
        turn: &'a Turn<'a>,
        totals: &'a Totals,
        unconstrained: &'a Totals,
        targets: impl Iterator<Item = NodeId>,
    ) -> Self {
        let targets = Vec::from_iter(targets.map(|node| Candidate::new(turn, totals, node)));
        let ideal_target = Total::lower_bound(targets.iter().map(|target| target.total));
        Self { turn, totals, unconstrained, targets, ideal_target, best: None }
    }

    pub(super) fn best(&self) -> Option<Shift> {
        self.best.map(|(_, Reverse(shift))| shift)
    }

    /// Considers every relocation of a healthy group whose replicas have this weight.
    pub(super) fn consider(&mut self, id: GroupId, group: &GroupEntry, weight: Weight) {
        // With orphaned keys, the sender must read out single records. That is worth its cost only if space is short.
        let contents = self.turn.cluster_state.measured.contents.get(&id);
        let has_orphaned_keys = contents.is_some_and(|contents| contents.has_orphaned_keys);
        for node in &group.configuration.replicas {
            let from = Candidate::new(self.turn, self.totals, *node);
            if !has_orphaned_keys || from.disk.is_over_half_full() {
                self.consider_replica(id, group, weight, &from);
            }
        }
    }

    fn consider_replica(&mut self, id: GroupId, group: &GroupEntry, weight: Weight, from: &Candidate) {
        let configuration = &group.configuration;
        let bytes = self.turn.cluster_state.measured.relocated_bytes(id, from.node);
        let others: Vec<NodeId> = configuration.replicas.iter().copied().filter(|node| *node != from.node).collect();
        if !from.disk.is_overfull() && self.turn.cluster_state.measured.has_last_pin(id, from.node, &others) {
            return;
        }

        let neighbours = Neighbours::new(group.primary_zone.as_deref(), &self.turn.loads, &others);
        let crowding = neighbours.crowding(from.load);
        let is_well_placed = crowding == 0 && !from.disk.is_overfull();
        let moves_backup = configuration.primary != Some(from.node);

        // Only a better balance can justify the relocation of a well-placed replica.
        let rank_for_balance = |gain| Rank { zone_gain: 0, relief: None, balance_gain: Some(gain), moves_backup };
        let highest = weight.gain(&from.total, &self.ideal_target).map(rank_for_balance);
        if is_well_placed && (highest.is_none() || highest < self.best.map(|(rank, _)| rank)) {
            return;
        }

        for to in &self.targets {
            // Most pairs end here, before the comparison of the names of zones and machines.
            let shift = Reverse(Shift { group: id, from: from.node, to: to.node });
            let balance_gain = weight.gain(&from.total, &to.total);
            let is_worse = is_well_placed && balance_gain.map(|gain| (rank_for_balance(gain), shift)) <= self.best;
            if is_worse || to.disk.fit(bytes) < Fit::Ample || !group.zones.allows(to.load.zone.as_deref()) {
                continue;
            }
            let Some(zone_gain) = crowding.checked_sub(neighbours.crowding(to.load)) else { continue };

            let is_lasting = to.disk.stays_below_limit(bytes);
            let relief = to.disk.relieves(&from.disk, bytes).then_some(Relief { is_lasting, bytes });
            let evens_out = balance_gain.is_some() && is_lasting && !self.is_displacement(group, weight, from, to);
            let is_useful = zone_gain > 0 || relief.is_some() || evens_out;
            let rank = Rank { zone_gain, relief, balance_gain, moves_backup };
            let found = Some((rank, shift));
            if is_useful && found > self.best && !group.involves(to.node) && !neighbours.share_machine_with(to.load) {
                self.best = found;
            }
        }
    }

    /// Whether a replica would leave its zone only for keyspaces with a primary zone, although its disk has room.
    fn is_displacement(&self, group: &GroupEntry, weight: Weight, from: &Candidate, to: &Candidate) -> bool {
        group.primary_zone.is_none()
            && from.load.zone != to.load.zone
            && !from.disk.is_over_half_full()
            && self.unconstrained.gain(from.node, to.node, weight).is_none()
    }
}
