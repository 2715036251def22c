//! Tests disks that have reverted to an older copy. A replica on such a disk must not lead, and a replica on an intact
//! disk must keep its data id.

use super::rig::{ME, Rig, append, at, changes, configuration, entries, hard, heartbeat, new_group};
use fulcrum_replication::ordered::{Body, HeartbeatClocks, LogExtent};
use fulcrum_replication::{Effect, LogChange};
use fulcrum_types::{BootId, DataId, LogPosition, Mode, NodeId, Role};

/// A restarted backup in epoch 2, with n2 as primary. The backup's last entry has index `last` and epoch 1.
fn restarted(in_sync: &[u64], last: u64) -> Rig {
    Rig::new(Mode::Sync, |_, restored| {
        restored.hard_state = Some(hard(configuration(5, 2, 2, in_sync), last, 0));
        restored.log = entries(1..=last, 1);
    })
}

fn holds(last: LogPosition, committed: LogPosition) -> LogExtent {
    LogExtent { last, committed, ..LogExtent::default() }
}

fn gives_up_data_id(effects: &[Effect]) -> bool {
    let reverted =
        |change: &&LogChange| matches!(change, LogChange::HardState(state) if state.reverted_from == DataId(ME));
    changes(effects).iter().any(reverted)
}

#[test]
fn only_committed_entries_of_listed_members_reveal_an_older_copy() {
    let extent = holds(at(15, 1), at(15, 1));
    let mut rig = restarted(&[1, 2], 10);
    let former_member = rig.hear(3, 2, 5, Body::Canvass { extent });
    assert!(!gives_up_data_id(&former_member), "n3 is not a member, so its entries must not count");
    let member = rig.hear(2, 2, 5, Body::Canvass { extent });
    assert!(gives_up_data_id(&member));
}

fn campaigns(effects: &[Effect]) -> bool {
    effects.iter().any(|e| matches!(e, Effect::CompareAndSwap { .. }))
}

/// Whether the replica campaigns after the primary, n2, has died. n3 answers that its log ends at `last`.
fn campaigns_against(rig: &mut Rig, last: LogPosition) -> bool {
    let reply = || Body::CanvassReply { extent: holds(last, at(5, 1)), eligible: true, healthy: true };
    let asks = |effect: &Effect| match effect {
        Effect::Send { to, message, .. } => *to == NodeId(3) && matches!(message.body, Body::Canvass { .. }),
        _ => false,
    };
    let mut asked = 0;
    for _ in 0..400 {
        let mut effects = rig.pass(25);
        if effects.iter().any(asks) {
            asked += 1;
            effects.extend(rig.hear(3, 2, 5, reply()));
        }
        if campaigns(&effects) {
            return true;
        }
    }
    assert!(asked > 0);
    false
}

/// Heartbeat data addressed to the incarnation of this replica with boot id `boot`. The replica under test has boot id
/// 100.
fn heartbeat_to(boot: u64) -> HeartbeatClocks {
    HeartbeatClocks { returned_boot: BootId(boot), ..heartbeat(10) }
}

#[test]
fn a_match_in_an_older_epoch_does_not_confirm_a_log() {
    let mut rig = restarted(&[1, 2, 3], 5);
    // The new primary knows of 5 committed entries. The previous primary had acknowledged 8.
    rig.hear(2, 2, 5, append(at(5, 1), Vec::new(), 5, heartbeat_to(100)));
    assert!(!campaigns_against(&mut rig, at(8, 1)), "n3 holds acknowledged entries that this replica lacks");
}

#[test]
fn a_late_message_to_an_earlier_incarnation_does_not_confirm_a_log() {
    let mut rig = restarted(&[1, 2, 3], 5);
    // Deliver a delayed message that is addressed to the earlier incarnation (boot id 99). That incarnation later
    // acknowledged entries up to index 9, which the restored older copy of the disk lacks.
    rig.hear(2, 2, 5, append(at(5, 1), entries(6..=6, 2), 5, heartbeat_to(99)));
    assert!(!campaigns_against(&mut rig, at(9, 2)), "n3 holds acknowledged entries that this replica lacks");
}

#[test]
fn a_message_to_this_incarnation_confirms_a_log() {
    let mut rig = restarted(&[1, 2, 3], 5);
    rig.hear(2, 2, 5, append(at(5, 1), entries(6..=6, 2), 5, heartbeat_to(100)));
    // The replica must campaign although n3 has a longer log. The entries that only n3 holds were never acknowledged.
    assert!(campaigns_against(&mut rig, at(9, 2)));
}

#[test]
fn a_replica_campaigns_later_if_another_member_holds_more() {
    let mut rig = restarted(&[1, 2], 5);
    assert!(!campaigns(&rig.pass(1_500)));
    let reply = Body::CanvassReply { extent: holds(at(8, 1), at(5, 1)), eligible: true, healthy: true };
    let effects = rig.hear(2, 2, 5, reply);
    assert!(!campaigns(&effects) && !campaigns(&rig.pass(2_900)));
    assert!(campaigns(&rig.pass(500)), "the replica must campaign after n2 has stayed silent");
}

#[test]
fn a_disk_copy_from_before_the_first_election_does_not_lead_epoch_1_again() {
    let mut rig = Rig::new(Mode::Sync, |_, restored| {
        restored.hard_state = Some(hard(new_group(&[1, 2, 3]), 0, 0));
    });
    rig.configure(configuration(3, 1, ME, &[1, 2, 3]));
    rig.pass(1_000);
    assert_eq!(rig.status().role, Role::Backup, "an earlier incarnation may have led epoch 1");
    let extent = holds(at(5, 1), at(5, 1));
    assert!(gives_up_data_id(&rig.hear(2, 1, 3, Body::Canvass { extent })));
}

#[test]
fn a_member_on_a_disk_copy_from_its_time_as_a_learner_gives_up_its_data_id() {
    let mut rig = Rig::new(Mode::Sync, |_, restored| {
        restored.hard_state = Some(hard(configuration(4, 1, 2, &[2, 3]), 5, 0));
        restored.log = entries(1..=5, 1);
        restored.data = DataId(77);
        restored.reverted = true;
    });
    let effects = rig.configure(configuration(5, 1, 2, &[1, 2, 3]));
    // The replica must give up its data id. Otherwise a group whose members all run on older copies of their disks
    // would wait for an operator.
    assert!(gives_up_data_id(&effects));
}
