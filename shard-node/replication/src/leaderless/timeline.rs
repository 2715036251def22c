//! Timelines: how a group continues after all its members have lost their data.
//!
//! Other replicas and the contexts of clients can then know later writes than the members. That knowledge must not
//! remove the writes that the group acknowledges after the loss. After a [forced start](super::forced_start), a replica
//! therefore begins a new *timeline* in the group's configuration. A timeline is named by its first era.
//!
//! 1. The replica takes over the data of all members, and then admits them to the timeline with their new data ids.
//! 2. The timeline becomes *active* when a member is ready. All members have synced their admission by then. If they
//!    lose their data ids again before that, they merge their data and begin another timeline.
//! 3. A replica that was not admitted discards its data when a member reports the timeline as active. The
//!    configuration alone is not enough, because an operator may have restored older disks to all members.
//! 4. A context of an earlier timeline covers no write of a later one.
//!
//! An *era* is a generation of the ids under which replicas write. A replica takes a new *data id* when it may have
//! lost acknowledged writes.

use super::codec::RANDOM_BITS;
use super::contract::Effect;
use super::replica::Replica;
use fulcrum_types::{DataId, Epoch, Member};

/// The effect that admits this replica. `None` while it is unknown whether any member has kept its data.
pub(super) fn admission(replica: &Replica) -> Option<Effect> {
    let membership = replica.membership();
    if membership.in_sync.is_empty() {
        return Some(Effect::Admit);
    }

    // The timeline continues, unless every member has reported a new data id.
    let mut in_sync = vec![replica.as_member()];
    let mut has_old_report = false;
    for member in membership.members_except(replica.options.node) {
        match replica.peers.covered_report(member.node) {
            Some(report) if !membership.is_member(member.node, report.responder.data) => {
                in_sync.push(Member::new(member.node, report.responder.data));
                has_old_report |= report.responder.version != membership.version;
            }
            _ => return Some(Effect::Admit),
        }
    }

    // An older report can predate the admission of its sender.
    if has_old_report {
        return None;
    }

    in_sync.sort_unstable();
    let epoch = Epoch((replica.state.era.0 >> RANDOM_BITS) + 1);
    Some(Effect::BeginTimeline { version: membership.version, epoch, in_sync })
}

/// Follows the timeline of a new configuration. A member keeps its data.
pub(super) fn follow_configuration(replica: &mut Replica) {
    let timeline = replica.membership().timeline;
    replica.actor.follow_era(&mut replica.state, timeline);
    if timeline > replica.state.timelines.admitted && replica.is_member() {
        enter(replica, timeline);
    }
}

/// Makes the replica's data a part of `timeline`. Earlier reports describe another history.
pub(super) fn enter(replica: &mut Replica, timeline: DataId) {
    replica.state.enter_timeline(timeline);
    replica.peers.forget_reports();
}
