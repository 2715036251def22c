//! Records with a valid checksum that a replica cannot decode.

use super::damage::{ORDERED_MODES, others};
use super::storage::{MODES, stored};
use super::*;
use bytes::Bytes;
use fulcrum_replication::Input;
use fulcrum_replication::contract::{Proposal, ProposalId};
use fulcrum_storage::{Generation, Space, StateKind, state_key};

impl World {
    /// Restarts a node with a record of `key` that it cannot decode.
    fn garble(&mut self, node: NodeId, key: &str) {
        let kind = if self.options.mode == Mode::Leaderless { StateKind::Object } else { StateKind::Value };
        let mut stopped = self.nodes.remove(&node).unwrap();
        let key = state_key(GROUP, Generation(0), kind, key.as_bytes());
        let store = &mut stopped.context.io.store;
        store.deferring(|store| store.put(Space::State, key, Bytes::from_static(&[0xff])));
        stopped.close().unwrap();
        self.start(node);
    }

    fn stopped_replicas(&self) -> Vec<NodeId> {
        assert!(self.nodes.values().all(|node| node.replicas.fatal().is_none()), "no node may stop");
        self.nodes.iter().filter(|(_, node)| node.status().stopped.contains_key(&GROUP)).map(|(id, _)| *id).collect()
    }

    fn has_logged(&self, node: NodeId, text: &str) -> bool {
        let mut seen = self.observed.iter().filter(|(at, _)| *at == node);
        seen.any(|(_, seen)| matches!(seen, Observation::Damaged { reason, .. } if reason.contains(text)))
    }
}

fn stop_at_an_entry_and_rebuild(mode: Mode) {
    let (mut world, primary) = World::in_sync_group(mode);
    let [backup, _] = others(primary);
    world.pass(200);
    world.garbled = Some(backup);
    world.ask(primary, write(vec![put("a", "3")])).unwrap();
    world.pass(200);
    world.garbled = None;
    assert_eq!(world.stopped_replicas(), [backup], "{mode}");
    assert!(world.has_logged(backup, "cannot decode log entry"), "{mode}");

    // The other backup is intact, but the copy would come from the primary.
    world.unverified = Some(primary);
    world.pass_with_calls(8_000);
    assert_eq!(world.rebuilt(), [], "{mode}: rebuilt from an unverified primary");

    world.unverified = None;
    world.pass_with_calls(40_000);
    assert_eq!(world.rebuilt(), [backup], "{mode}");
    world.assert_healed();
    assert_eq!(world.value_at(backup, "a"), b"3", "{mode}");
}

#[test]
fn a_replica_that_cannot_decode_an_entry_is_rebuilt_only_from_a_verified_primary() {
    stop_at_an_entry_and_rebuild(Mode::Raft);
}

#[test]
#[ignore = "slow"]
fn a_replica_that_cannot_decode_an_entry_is_rebuilt_in_every_mode() {
    ORDERED_MODES.into_iter().for_each(stop_at_an_entry_and_rebuild);
}

#[test]
#[ignore = "slow"]
fn an_entry_that_no_replica_can_apply_stops_no_node_and_deletes_nothing() {
    let too_new = Command::Upgrade(ClusterVersion(release::NEWEST.0 + 1)).encode();
    for mode in ORDERED_MODES {
        for (command, reason) in [("unknown".into(), "cannot decode log entry"), (too_new.clone(), "does not support")]
        {
            let (mut world, primary) = stored(mode);
            let values = |world: &World| {
                let is_value =
                    |(key, _): &(Bytes, Bytes)| key[fulcrum_storage::STATE_PREFIX - 1] == StateKind::Value as u8;
                world.disks.values().flat_map(|disk| disk.dump(Space::State)).filter(is_value).count()
            };
            let proposal = Proposal {
                id: ProposalId(u64::MAX),
                command,
                ends_doubt: false,
                transactional: false,
                protected: false,
            };
            let now = at(world.ms);
            let node = world.nodes.get_mut(&primary).unwrap();
            node.replicas.control(&mut node.context, now, GROUP, Input::Propose { commands: vec![proposal] });

            world.pass_with_calls(60_000);
            assert!(world.stopped_replicas().contains(&primary) && world.has_logged(primary, reason), "{mode}");
            assert_eq!((world.rebuilt(), values(&world)), (Vec::new(), 6), "{mode}: {reason}");
        }
    }
}

/// Garbles `a` on n1, which a read then meets, and `b` on the nodes in `others`.
fn meet_undecodable_value(mode: Mode, others: &[u64]) -> World {
    let (mut world, _) = stored(mode);
    world.garble(NodeId(1), "a");
    others.iter().for_each(|node| world.garble(NodeId(*node), "b"));
    world.pass(5_000);
    let refused = world.ask(NodeId(1), get("a", Level::Eventual)).unwrap_err();
    assert!(refused.to_string().contains("cannot decode a record"), "{mode}: {refused}");
    assert_eq!(world.stopped_replicas().first(), Some(&NodeId(1)), "{mode}");
    world.pass_with_calls(15_000);
    world
}

#[test]
#[ignore = "slow"]
fn a_replica_that_cannot_decode_a_value_is_rebuilt() {
    for mode in MODES {
        let mut world = meet_undecodable_value(mode, &[]);
        assert_eq!(world.rebuilt(), [NodeId(1)], "{mode}");
        world.assert_healed();
        world.ask(NodeId(1), get("a", Level::Eventual)).unwrap();
    }
}

#[test]
fn a_write_whose_check_meets_an_undecodable_record_gets_an_answer() {
    let (mut world, node) = stored(Mode::Leaderless);
    world.garble(node, "a");
    world.pass(2_000);
    let id = world.begin(node, write(vec![put("a", "3"), put("b", "4")]));
    assert!(world.replies[&id].as_ref().is_err_and(|error| error.to_string().contains("cannot decode")));
}

#[test]
fn a_replica_keeps_its_data_if_its_peers_cannot_decode_theirs() {
    for mode in [Mode::Raft, Mode::Leaderless] {
        let world = meet_undecodable_value(mode, &[2, 3]);
        assert_eq!(world.rebuilt(), [], "{mode}: deleted the only good copy of b");
        assert_eq!(world.stopped_replicas().len(), 3, "{mode}");
    }
}

#[test]
#[cfg(planted)]
#[should_panic(expected = "rebuilt from an unverified primary")]
fn the_planted_rebuild_from_an_unverified_primary_is_found() {
    let _active = fulcrum_types::planted::activate("RebuildFromUnverifiedPrimary");
    stop_at_an_entry_and_rebuild(Mode::Raft);
}

#[test]
#[cfg(planted)]
#[should_panic(expected = "deleted the only good copy")]
fn the_planted_trust_in_checksums_is_found() {
    let _active = fulcrum_types::planted::activate("VerifyOnlyChecksums");
    a_replica_keeps_its_data_if_its_peers_cannot_decode_theirs();
}
