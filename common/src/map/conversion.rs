//! Changes a keyspace between an ordered mode and `leaderless`, by a scale that moves all slots into new groups.

use super::plan::plan;
use super::{ClusterMap, MapError, ScaleRequest, Unfit};
use crate::keyspace::{Keyspace, KeyspaceSpec, PlannedMove, Resolution};
use fulcrum_types::{GroupId, KeyspaceId};
use std::collections::BTreeSet;

impl ClusterMap {
    /// Records the new options of a keyspace. If a conversion is in progress, `spec` can repeat it or reverse it.
    /// [`Self::continue_conversion`] then moves the slots.
    ///
    /// # Errors
    /// The options are invalid, or another change of the keyspace is in progress. The map is then unchanged.
    pub fn begin_conversion(
        &mut self,
        id: KeyspaceId,
        spec: &KeyspaceSpec,
        resolution: Resolution,
    ) -> Result<(), MapError> {
        let mut keyspace = self.copy_of(id)?;
        if keyspace.is_converting() {
            keyspace.amend_conversion(spec, resolution)?;
        } else if keyspace.is_converted_by(spec) {
            keyspace.check_not_scaling()?;
            if keyspace.alteration.becoming.is_some() {
                return Err(MapError::Altering(keyspace.name));
            }
            keyspace.begin_conversion(spec, resolution, self.stated_groups(&keyspace))?;
        }
        self.insert_keyspace(keyspace);
        Ok(())
    }

    /// Starts the moves of a conversion, or ends it if all slots have moved. Does nothing while a move is in progress.
    /// Returns the groups that it has added.
    ///
    /// # Errors
    /// The cluster has no room for the new groups. The map is then unchanged.
    pub fn continue_conversion(&mut self, id: KeyspaceId, unfit: Unfit, now_ms: u64) -> Result<Vec<GroupId>, MapError> {
        let mut keyspace = self.copy_of(id)?;
        if !keyspace.is_converting() || keyspace.scaling.current.is_some() {
            return Ok(Vec::new());
        }
        let (mut new, old): (Vec<GroupId>, Vec<GroupId>) =
            (self.active_groups_of(id)).partition(|group| keyspace.converts_to(*group));
        let request = ScaleRequest {
            groups: keyspace.target().groups,
            unfit,
            now_ms,
            ..ScaleRequest::default()
        };
        let missing = (request.groups as usize).saturating_sub(new.len());
        let added = self.add_empty_groups(&keyspace, missing, &request.unfit)?;
        keyspace.add_converted(&added);
        new.extend(&added);
        // Each move reads its whole source, so one move per group is the fastest plan.
        let whole = |(&from, &to)| PlannedMove {
            from,
            to,
            slots: keyspace.slots.set_of(from),
        };
        let moves: Vec<PlannedMove> = match added.len() == new.len() && old.len() == new.len() {
            true => old.iter().zip(&new).map(whole).collect(),
            false => plan(&keyspace.slots, &new, false, &request.traffic),
        };
        match moves.is_empty() {
            true => keyspace.finish_conversion(self.stated_groups(&keyspace)),
            false => keyspace.start_scale(&request, moves),
        }
        self.insert_keyspace(keyspace);
        Ok(added)
    }

    fn copy_of(&self, id: KeyspaceId) -> Result<Keyspace, MapError> {
        let found = self.keyspace(id).filter(|keyspace| !keyspace.dropping);
        let found = found.ok_or_else(|| MapError::NoSuchKeyspace(id.to_string()))?;
        Ok(Keyspace::clone(found))
    }

    /// Returns the groups that have the options that the keyspace states.
    fn stated_groups(&self, keyspace: &Keyspace) -> BTreeSet<GroupId> {
        let groups = self.groups_of(keyspace.id);
        groups.filter(|group| keyspace.states_options_of(*group)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keyspace::KeyspaceOptions;
    use crate::map::{ClusterId, NodeInfo};
    use fulcrum_types::{Mode, MoveChange, NodeId, Seal, SlotMove, SlotSet};

    const ID: KeyspaceId = KeyspaceId(1);

    fn map(mode: Mode) -> ClusterMap {
        let mut map = ClusterMap::new(ClusterId::new("test").unwrap());
        for node in 1..=3 {
            map.set_node(NodeId(node), NodeInfo::new("127.0.0.1:1"));
        }
        map.add_keyspace("a", options(mode)).unwrap();
        map
    }

    fn options(mode: Mode) -> KeyspaceOptions {
        KeyspaceOptions {
            groups: 2,
            ..KeyspaceOptions::of(mode, 3)
        }
    }

    fn alter(map: &mut ClusterMap, mode: Mode) -> Result<Vec<GroupId>, MapError> {
        let spec = KeyspaceSpec {
            mode: Some(mode.to_string()),
            ..KeyspaceSpec::default()
        };
        map.begin_conversion(ID, &spec, Resolution::Wait)?;
        map.continue_conversion(ID, Unfit::default(), 0)
    }

    fn record(map: &ClusterMap) -> Option<SlotMove> {
        map.keyspaces[&ID].scaling.current.clone()
    }

    fn change(map: &mut ClusterMap, change: MoveChange) {
        let SlotMove { id, round, .. } = record(map).unwrap();
        assert!(map.change_move(ID, id, round, &change));
    }

    fn decide(map: &mut ClusterMap, slots: SlotSet) {
        let round = record(map).unwrap().round;
        let seal = Seal {
            round,
            slots,
            ..Seal::default()
        };
        change(map, MoveChange::Decide(Box::new(seal)));
    }

    /// Runs all moves. Returns the modes of the groups, and whether each is retired.
    fn complete(map: &mut ClusterMap) -> Vec<(Mode, bool)> {
        while map.keyspaces[&ID].is_converting() {
            assert_eq!(map.keyspaces[&ID].options, options(Mode::Leaderless));
            if let Some(record) = record(map) {
                if !record.cancelled {
                    decide(map, record.remaining);
                }
                change(map, MoveChange::Finish);
            }
            map.continue_conversion(ID, Unfit::default(), 0).unwrap();
        }
        let describe = |group| (map.keyspaces[&ID].options_of(group).mode, map.is_retired(group));
        map.groups_of(ID).map(describe).collect()
    }

    #[test]
    fn retired_groups_keep_their_modes_until_they_are_removed() {
        let mut map = map(Mode::Sync);
        alter(&mut map, Mode::Leaderless).unwrap();
        complete(&mut map);
        alter(&mut map, Mode::Raft).unwrap();
        let expected = [(Mode::Sync, true), (Mode::Leaderless, true), (Mode::Raft, false)];
        assert_eq!(complete(&mut map), expected.map(|both| [both; 2]).concat());
        let transactional: Vec<u64> = map.transactional_groups().map(|at| at.group.0).collect();
        assert_eq!(transactional, [1, 2, 5, 6]);
        assert_eq!(map.keyspaces[&ID].for_group(GroupId(1)).initial_mode(), Mode::Sync);
        (1..=4).for_each(|group| assert!(map.remove_retired(GroupId(group))));
        assert_eq!(map.keyspaces[&ID].options, options(Mode::Raft));
        assert_eq!(map.keyspaces[&ID].alteration, Default::default());
    }

    #[test]
    fn a_reversed_conversion_moves_only_the_moved_slots_back() {
        for (from, to) in [(Mode::Sync, Mode::Leaderless), (Mode::Leaderless, Mode::Raft)] {
            let mut map = map(from);
            alter(&mut map, to).unwrap();
            let batch = record(&map).unwrap().remaining.iter().take(16).collect();
            decide(&mut map, batch);
            let rejected = alter(&mut map, Mode::Async).unwrap_err().to_string();
            assert!(rejected.contains("only `--mode leaderless` and"), "{rejected}");
            assert_eq!(alter(&mut map, from), Ok(Vec::new()));
            assert_eq!(complete(&mut map), [[(from, false); 2], [(to, true); 2]].concat());
            assert_eq!(map.keyspaces[&ID].options, options(from));
            assert_eq!(map.keyspaces[&ID].scaling.scale.as_ref().unwrap().slots_moved, 16);
        }
    }

    #[test]
    fn another_replica_of_a_leaderless_group_ends_the_seal_and_repeats_the_move() {
        let mut map = map(Mode::Leaderless);
        alter(&mut map, Mode::Sync).unwrap();
        let first = record(&map).unwrap();
        change(&mut map, MoveChange::Seal(Box::new(first.remaining)));
        map.set_replicas(first.to, vec![NodeId(1)]);
        assert!(map.keyspaces[&ID].served_slots(first.from).is_empty());
        map.set_replicas(first.from, vec![NodeId(1)]);
        assert_eq!(map.keyspaces[&ID].served_slots(first.from), first.remaining);
        change(&mut map, MoveChange::Finish);
        let second = record(&map).unwrap();
        assert_eq!((second.id, second.remaining), (first.id.next(), first.remaining));
    }
}
