//! Timelines: how a group continues after all its members have lost their data.
//!
//! Other replicas and the contexts of clients can then know later writes than the members. That knowledge must not
//! remove the writes that the group acknowledges after the loss. The first replica that finds the loss therefore begins
//! a new *timeline* in the group's configuration. A timeline is named by its first era.
//!
//! 1. The replica takes over the data of all members, and then admits them to the timeline with their new data ids.
//! 2. The timeline becomes *active* when a member is ready. All members have synced their admission by then. If they
//!    lose their data ids again before that, they merge their data and begin another timeline.
//! 3. A replica that was not admitted discards its data when a member reports the timeline as active. The
//!    configuration alone is not enough, because an operator may have restored older disks to all members.
//! 4. A context of an earlier timeline covers no write of a later one.

use super::codec::RANDOM_BITS;
use super::contract::Effect;
use super::core::{Core, Step};
use super::message::Report;
use super::peers::Peer;
use fulcrum_types::{DataId, Epoch, Member, NodeId};
use serde::{Deserialize, Serialize};

/// The timelines that a replica knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Timelines {
    /// The replica's data belongs to this timeline.
    #[serde(with = "super::codec::era")]
    pub admitted: DataId,
    /// The last timeline that is known to have had a ready member. It is at most `admitted`.
    #[serde(with = "super::codec::era")]
    pub active: DataId,
}

impl Timelines {
    pub(super) fn is_active(self) -> bool {
        self.active == self.admitted
    }
}

/// The timeline that the epoch of a configuration names.
pub(super) fn timeline_of(epoch: Epoch) -> DataId {
    DataId(epoch.0 << RANDOM_BITS)
}

impl Core {
    /// The effect that admits this replica. `None` while it is unknown whether any member has kept its data.
    pub(super) fn admission(&self) -> Option<Effect> {
        let membership = &self.state.membership;
        let reports: Option<Vec<(NodeId, &Report)>> =
            self.member_reports().map(|(node, report)| Some((node, report?))).collect();
        let has_lost_data = |(node, report): &(NodeId, &Report)| !self.is_member(*node, report.responder.data);
        let Some(reports) = reports.filter(|all| all.iter().all(has_lost_data) && !membership.in_sync.is_empty())
        else {
            return Some(Effect::Admit);
        };
        // An older report can predate the admission of its sender.
        if reports.iter().any(|(_, report)| report.responder.version != membership.version) {
            return None;
        }
        let others = reports.iter().map(|(node, report)| Member::new(*node, report.responder.data));
        let mut in_sync: Vec<Member> = others.chain([Member::new(self.options.node, self.state.data)]).collect();
        in_sync.sort_unstable();
        Some(Effect::BeginTimeline {
            version: membership.version,
            epoch: Epoch((self.state.era.0 >> RANDOM_BITS) + 1),
            in_sync,
        })
    }

    /// Follows the timeline of a new configuration. A member keeps its data.
    pub(super) fn follow_timeline(&mut self) {
        let timeline = self.state.membership.timeline;
        if timeline > self.state.era {
            self.enter_era(timeline);
        }
        if timeline > self.timeline() && self.is_member(self.options.node, self.state.data) {
            self.enter_timeline(timeline);
        }
    }

    /// Returns whether the replica may use a message. Discards the replica's data if its timeline has ended.
    pub(super) fn share_timeline(&mut self, step: &mut Step<'_>, from: NodeId, theirs: Timelines) -> bool {
        let is_in_sync = self.is_in_sync(from);
        if theirs.active > self.state.timelines.admitted && is_in_sync {
            self.discard(step, DataId::ZERO);
            self.enter_timeline(theirs.active);
        }
        let mine = self.state.timelines;
        let oldest = if is_in_sync { mine.active } else { mine.admitted };
        if theirs.admitted < oldest || theirs.active > mine.admitted {
            // The probe tells the sender which timeline is active.
            self.probe_soon(step.now.mono, from);
            return false;
        }
        if theirs.active > mine.active {
            self.state.timelines.active = theirs.active;
            self.disk.dirty = true;
        }
        true
    }

    /// Returns whether a member may become ready, and then marks its timeline as active.
    pub(super) fn activate_timeline(&mut self, is_admission_durable: bool) -> bool {
        let timelines = &mut self.state.timelines;
        if is_admission_durable {
            timelines.active = timelines.admitted;
        }
        timelines.is_active()
    }

    /// The last timeline to which the replica was admitted. The runner must sync the write that changes it, even if the
    /// keyspace does not sync its writes.
    #[must_use]
    pub fn timeline(&self) -> DataId {
        self.state.timelines.admitted
    }

    fn enter_timeline(&mut self, timeline: DataId) {
        self.state.timelines.admitted = timeline;
        self.disk.dirty = true;
        self.peers.values_mut().for_each(Peer::forget_reports);
    }
}
