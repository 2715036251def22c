//! Begins, continues and cancels a scale in the cluster map. [`Scaling`](crate::keyspace::Scaling) holds its state.
//!
//! A **scale** changes the number of groups of a keyspace. It adds empty groups if it needs more, and then moves slots,
//! one **move** at a time. The **driver** of a move copies the keys, and reports each step with
//! [`ClusterMap::change_move`]. A group that ends without slots is **retired**, and is removed later.

use super::plan::plan;
use super::{ClusterMap, MapError, Unfit};
use crate::keyspace::{Keyspace, KeyspaceOptions, MAX_GROUPS, PlannedMove, Scale};
use crate::limits::{MAX_CLUSTER_GROUPS, MAX_TXN_OPS};
use fulcrum_types::{GroupId, KeyspaceId, MoveChange, MoveId, Traffic};
use std::sync::Arc;

/// Maximum number of groups of a keyspace, including retired ones.
const MAX_GROUPS_WITH_RETIRED: usize = 2 * MAX_GROUPS as usize;
/// One transaction of the metadata store removes a dropped keyspace with the configurations of all its groups.
const _: () = assert!(MAX_GROUPS_WITH_RETIRED + 2 <= MAX_TXN_OPS);

/// The input of [`ClusterMap::begin_scale`].
#[derive(Clone, Debug, Default)]
pub struct ScaleRequest {
    /// The number of groups after the scale.
    pub groups: u32,
    /// Nodes that get no replicas of new groups.
    pub unfit: Unfit,
    /// The recent requests of the keyspace. The scale spreads its hot slots over the groups.
    pub traffic: Traffic,
    /// The current time, in milliseconds since the Unix epoch.
    pub now_ms: u64,
}

impl ClusterMap {
    /// Returns the groups of a keyspace that are not retired, in order.
    pub fn active_groups_of(&self, keyspace: KeyspaceId) -> impl Iterator<Item = GroupId> {
        self.groups_of(keyspace).filter(|group| !self.is_retired(*group))
    }

    /// Returns whether a scale has left a group without slots, and the group still exists.
    #[must_use]
    pub fn is_retired(&self, group: GroupId) -> bool {
        let keyspace = self.keyspace_of(group);
        keyspace.is_some_and(|keyspace| keyspace.scaling.retired.contains(&group))
    }

    /// Plans a scale, adds its new groups without slots, and starts its first move. If there are too many groups, those
    /// with the highest ids give up their slots.
    ///
    /// Returns the new groups. Returns `None` if the same scale is in progress, or if no slot needs to move.
    ///
    /// # Errors
    /// Another change of the keyspace is in progress, or the cluster has no room. The map is then unchanged.
    pub fn begin_scale(&mut self, id: KeyspaceId, request: &ScaleRequest) -> Result<Option<Vec<GroupId>>, MapError> {
        let found = self.keyspace(id).filter(|keyspace| !keyspace.dropping);
        let mut keyspace = Keyspace::clone(found.ok_or_else(|| MapError::NoSuchKeyspace(id.to_string()))?);
        let wanted = KeyspaceOptions { groups: request.groups, ..keyspace.options.clone() };
        wanted.validate()?;

        // A repeated request succeeds. Any other change in progress must end first.
        let running = keyspace.scaling.running();
        if running.is_some_and(|scale| scale.to_groups == request.groups && !scale.cancelled) {
            return Ok(None);
        }
        keyspace.check_not_scaling()?;
        if keyspace.alteration.becoming.is_some() {
            return Err(MapError::Altering(keyspace.name));
        }

        // Plan the moves to the final set of groups. A scale keeps the oldest groups, and adds or omits the newest.
        let kept: Vec<GroupId> = self.active_groups_of(id).take(request.groups as usize).collect();
        let added = self.add_empty_groups(&keyspace, request.groups as usize - kept.len(), &request.unfit)?;
        let groups = [&kept[..], &added].concat();
        let moves = plan(&keyspace.slots, &groups, keyspace.scaling.uneven, &request.traffic);
        if moves.is_empty() {
            return Ok(None);
        }

        keyspace.start_scale(request, moves);
        self.insert_keyspace(keyspace);
        Ok(Some(added))
    }

    /// Adds `count` groups without slots, if the limits and the live nodes allow it.
    fn add_empty_groups(&mut self, keyspace: &Keyspace, count: usize, unfit: &Unfit) -> Result<Vec<GroupId>, MapError> {
        if count == 0 {
            return Ok(Vec::new());
        }

        // Check the limits of the cluster and of the keyspace.
        let check_room = |what, present: usize, limit: usize, advice| {
            if present + count <= limit { Ok(()) } else { Err(MapError::Full { what, present, limit, advice }) }
        };
        let advice = "drop unused keyspaces, or choose a smaller --groups";
        check_room("groups in all keyspaces", self.groups.len(), MAX_CLUSTER_GROUPS, advice)?;
        let present = self.groups_of(keyspace.id).count();
        let advice = "retry when the retired groups are removed, which takes the idempotency_retention";
        check_room("active and retired groups in this keyspace", present, MAX_GROUPS_WITH_RETIRED, advice)?;

        // The new groups receive data at once, so their replicas need live nodes.
        let replication_factor = keyspace.options.replication_factor;
        let nodes = self.machines_without(&(&unfit.dead | &unfit.drained));
        if nodes < replication_factor as usize {
            return Err(MapError::TooFewLiveNodes { replication_factor, nodes });
        }
        self.add_groups(keyspace.id, count, &keyspace.options, unfit)
    }

    /// Cancels the scale in progress. Slots that have moved stay in their new groups. The scale ends when the driver
    /// has finished the current move. Returns whether the map has changed.
    pub fn cancel_scale(&mut self, id: KeyspaceId) -> bool {
        let Some(keyspace) = self.keyspace_mut(id) else { return false };
        keyspace.scaling.cancel()
    }

    /// Applies a driver's change to the move `id`, if that move is in progress and in `round`. Returns whether the map
    /// has changed.
    pub fn change_move(&mut self, keyspace: KeyspaceId, id: MoveId, round: u64, change: &MoveChange) -> bool {
        let groups: Vec<GroupId> = self.active_groups_of(keyspace).collect();
        let Some(keyspace) = self.keyspace_mut(keyspace) else { return false };
        match &keyspace.scaling.current {
            Some(record) if record.id == id && record.round == round => keyspace.change_move(change, &groups),
            _ => false,
        }
    }

    /// Removes a retired group, and records it as [drained](Self::is_drained). All participants must have resolved the
    /// transactions that the group committed. Returns whether the map has changed.
    pub fn remove_retired(&mut self, group: GroupId) -> bool {
        let id = self.groups.get(&group).map(|found| found.keyspace);
        let Some(keyspace) = id.and_then(|id| self.keyspace_mut(id)) else {
            return false;
        };
        if !keyspace.scaling.retired.remove(&group) {
            return false;
        }

        keyspace.scaling.last_moves.remove(&group);
        self.groups.remove(&group);
        self.note_drained(group);
        true
    }

    /// Cancels the move in progress if `group` is leaderless and takes part in it. Call this when the replicas of the
    /// group change, because each step of the move relies on the same replicas. The scale then repeats the move.
    pub(super) fn restart_move_of(&mut self, keyspace: KeyspaceId, group: GroupId) {
        let takes_part = |found: &Arc<Keyspace>| {
            let mut parties = found.scaling.current.iter().flat_map(|record| [record.from, record.to]);
            found.is_leaderless() && parties.any(|party| party == group)
        };
        if self.keyspace(keyspace).is_some_and(takes_part)
            && let Some(found) = self.keyspace_mut(keyspace)
        {
            found.scaling.cancel_move();
        }
    }

    /// Returns a keyspace to change it, unless it was dropped.
    fn keyspace_mut(&mut self, id: KeyspaceId) -> Option<&mut Keyspace> {
        let found = self.keyspaces.get_mut(&id).filter(|keyspace| !keyspace.dropping);
        found.map(Arc::make_mut)
    }
}

impl Keyspace {
    /// Records a scale and starts its first move.
    fn start_scale(&mut self, request: &ScaleRequest, moves: Vec<PlannedMove>) {
        self.scaling.scale = Some(Scale {
            first_move: self.scaling.newest_move.next(),
            from_groups: self.options.groups,
            to_groups: request.groups,
            slots: moves.iter().map(|planned| planned.slots.len() as u32).sum(),
            slots_moved: 0,
            started_ms: request.now_ms,
            cancelled: false,
            moves,
        });
        self.scaling.start_move();
    }

    /// Returns an error while a scale is in progress.
    pub fn check_not_scaling(&self) -> Result<(), MapError> {
        match self.scaling.running() {
            None => Ok(()),
            Some(scale) if scale.cancelled => Err(MapError::CancellingScale(self.name.clone())),
            Some(scale) => Err(MapError::Scaling { keyspace: self.name.clone(), groups: scale.to_groups }),
        }
    }
}
