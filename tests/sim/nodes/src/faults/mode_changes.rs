//! Changes the mode of the first keyspace between `raft`, `paxos` and `sync` while clients and faults run. These modes
//! give the same guarantees, so all checks apply unchanged.

use crate::environment::time::{MS, SEC};
use crate::faults::Fault;
use crate::plan::features::Feature;
use crate::world::{SimulationEvent, World};
use fulcrum_cluster::keyspace::KeyspaceSpec;
use fulcrum_cluster::{ClusterMap, Keyspace};
use fulcrum_types::{GroupId, KeyspaceId, Mode, NodeId};

const KEYSPACE: KeyspaceId = KeyspaceId(1);

impl World {
    /// Acts as the operator and as a router, then schedules the next call.
    pub(crate) fn change_modes(&mut self) {
        let Some(before) = self.plan.map.keyspace(KEYSPACE).filter(|_| self.plan.has(Feature::ModeChanges)) else {
            return;
        };
        let before = Keyspace::clone(before);
        let mut keyspace = before.clone();
        let groups: Vec<GroupId> = self.plan.map.groups_of(KEYSPACE).collect();
        // A group must stay in `sync` for a few heartbeats to grant read leases.
        let awaits_leases = self.plan.has(Feature::LocalReads) && keyspace.options.mode == Mode::Sync;
        let usual_percent = if awaits_leases { 4 } else { 10 };
        // A request during a change amends or cancels it.
        let percent = if keyspace.alteration.becoming.is_none() { usual_percent } else { 1 };
        if self.injects_faults && self.fault_rng.percent(percent) {
            self.request_mode(&mut keyspace);
        }
        let records: Vec<_> = groups.iter().map(|group| self.metadata.read(*group).clone()).collect();
        keyspace.continue_alter(&records);
        if keyspace != before && self.now >= self.metadata.outage_until {
            let mut map = ClusterMap::clone(&self.plan.map);
            let alteration = keyspace.alteration.clone();
            map.insert_keyspace(keyspace);
            self.store_map(map, || format!("{KEYSPACE} changes: {alteration:?}"));
        }
        for group in groups {
            self.disturb_frozen_voter(group);
        }
        let at = self.now + self.fault_rng.range(MS, 30 * MS);
        self.queue.at(at, SimulationEvent::ChangeModes);
    }

    fn request_mode(&mut self, keyspace: &mut Keyspace) {
        let mode = self.fault_rng.one_of(&[Mode::Sync, Mode::Sync, Mode::Raft, Mode::Paxos]);
        let spec = KeyspaceSpec {
            mode: Some(mode.to_string()),
            min_in_sync: (mode == Mode::Sync).then_some(keyspace.options.min_in_sync),
            ..KeyspaceSpec::default()
        };
        if let Err(error) = keyspace.begin_alter(&spec) {
            self.fail("mode changes", error.to_string());
        }
    }

    /// Sometimes crashes or isolates a frozen voter. Random faults would rarely hit the few milliseconds of a change.
    fn disturb_frozen_voter(&mut self, group: GroupId) {
        let is_frozen =
            |node: &NodeId| self.status(group, *node).is_some_and(|status| status.configuration.leaving_votes);
        let frozen: Vec<NodeId> = self.plan.nodes.iter().copied().filter(is_frozen).collect();
        let Some(voter) = self.fault_rng.pick(&frozen) else {
            return;
        };
        if !self.injects_faults || self.plan.faults.is_empty() || !self.fault_rng.percent(10) {
            return;
        }
        let primary = self.newest_configuration(group).primary;
        let primary = primary.filter(|node| frozen.contains(node) && self.fault_rng.percent(60));
        let target = primary.unwrap_or(voter);
        let lasts = self.fault_rng.range(MS, 2 * SEC);
        if self.plan.faults.contains(&Fault::Crash) {
            self.power_off(target, lasts)
        } else {
            self.queue.at(self.now, SimulationEvent::Isolate(target, lasts))
        }
    }

    /// Returns whether no change of the mode is in progress.
    pub(crate) fn are_mode_changes_done(&self) -> bool {
        let keyspace = self.plan.map.keyspace(KEYSPACE).filter(|_| self.plan.has(Feature::ModeChanges));
        keyspace.is_none_or(|keyspace| keyspace.alteration.becoming.is_none())
    }
}
