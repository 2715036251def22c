//! What the peers have reported about their data while the group has no primary.
//!
//! The reports show whether enough members still have their data to elect a primary. If not, they also show whether a
//! replica may start the group without an operator ([`super::reverted`]).
//!
//! A configuration lists each member with a *data id*. A replica that may have lost acknowledged entries takes a new
//! id, so a report with another id reveals the loss. A disk has *reverted* if it is an older copy of itself.

use crate::contract::body::LogExtent;
use crate::contract::{Header, Options, ReportedLog};
use crate::ordered::limits::majority_of;
use crate::ordered::local::LocalState;
use crate::ordered::log::log_order;
use crate::ordered::timers::{REPORT_LIFETIME_GRACES, REPORTS_DUE_GRACES};
use fulcrum_types::{ConfigVersion, DataId, Member, Mono, NodeId};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// What other nodes have reported since the last heartbeat of a primary.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerReports {
    reports: BTreeMap<NodeId, PeerReport>,
}

/// What a peer has reported about itself in a canvass, or in the answer to one.
#[derive(Clone, Copy, Debug)]
struct PeerReport {
    data: DataId,
    /// The newest configuration that the peer knows.
    version: ConfigVersion,
    extent: LogExtent,
    received: Mono,
}

impl PeerReports {
    pub(super) fn insert(&mut self, now: Mono, from: NodeId, header: Header, extent: LogExtent) {
        self.reports.insert(from, PeerReport { data: header.data, version: header.version, extent, received: now });
    }

    /// The log positions that other replicas have recently reported.
    ///
    /// While there is no primary, each replica reports once per `grace`, so a window of two periods tolerates one lost
    /// report. Older reports are ignored because they may be outdated: their sender may have stayed connected to the
    /// primary longer than this replica and received more entries.
    pub(crate) fn recent(&self, now: Mono, options: &Options) -> Vec<ReportedLog> {
        self.reports
            .iter()
            .filter(|(_, report)| now.since(report.received) <= options.grace * REPORT_LIFETIME_GRACES)
            .map(|(node, report)| ReportedLog {
                member: Member { node: *node, data: report.data },
                last: report.extent.last,
                waits: report.extent.waits,
            })
            .collect()
    }

    /// A peer with the data id that it has reported.
    pub(super) fn member(&self, node: NodeId) -> Option<Member> {
        self.reports.get(&node).map(|report| Member { node, data: report.data })
    }

    /// Whether a peer has reported the data id with which the in-sync set lists it.
    pub(super) fn is_intact_member(&self, local: &LocalState, node: NodeId) -> bool {
        self.member(node).is_some_and(|member| local.configuration().has_member(member))
    }

    /// Whether a peer has reported that its log is confirmed.
    pub(super) fn is_log_confirmed(&self, node: NodeId) -> bool {
        self.reports.get(&node).is_some_and(|report| report.extent.is_confirmed)
    }

    /// Whether the member's node is known to have a different data id than the configuration lists.
    pub(super) fn lost_its_data(&self, local: &LocalState, member: Member) -> bool {
        if member.node == local.me().node {
            return member.data != local.me().data;
        }
        self.reports.get(&member.node).is_some_and(|report| report.data != member.data)
    }

    /// Whether a member gave up its listed data id because its disk had reverted.
    fn has_reverted(&self, local: &LocalState, member: Member) -> bool {
        if member.node == local.me().node {
            return member.data == local.hard_state().reverted_from;
        }
        self.reports.get(&member.node).is_some_and(|report| report.extent.reverted_from == member.data)
    }

    /// Whether the members with intact disks are too few to elect a primary.
    fn has_too_many_reverted(&self, local: &LocalState) -> bool {
        !can_elect_without(local, |member| self.has_reverted(local, member))
    }

    /// Whether the group needs a forced start by an operator. It does if too few members of the in-sync set still have
    /// their data, and no replica can [start it](Self::starter_after_reversion) automatically.
    pub(crate) fn needs_forced_start(&self, local: &LocalState, now: Mono) -> bool {
        let is_new_group = local.configuration().in_sync.is_empty();
        if is_new_group || can_elect_without(local, |member| self.lost_its_data(local, member)) {
            return false;
        }

        // The missing reports may still allow a start without an operator.
        let is_early = local.restart.uptime(now) <= local.options().grace * REPORTS_DUE_GRACES;
        if is_early && self.has_too_many_reverted(local) {
            return false;
        }
        self.starter_after_reversion(local).is_none()
    }

    /// Returns the replica that becomes primary without an operator after the disks of all members have reverted. This
    /// is the replica with the most advanced log. Returns `None` if any replica has not answered, because it may have a
    /// longer log. Also returns `None` if a replica knows a newer configuration, which may list members with intact
    /// disks.
    pub(super) fn starter_after_reversion(&self, local: &LocalState) -> Option<NodeId> {
        let configuration = local.configuration();
        if configuration.in_sync.is_empty() || !self.has_too_many_reverted(local) {
            return None;
        }

        // Among equal logs, the lowest node id wins.
        let mut best = (log_order(local.log().last()), Reverse(local.me().node));
        for node in local.peers() {
            let report = self.reports.get(&node)?;
            if report.version > configuration.version {
                return None;
            }
            best = best.max((log_order(report.extent.last), Reverse(node)));
        }

        let (_, Reverse(starter)) = best;
        if configuration.replicas.contains(&starter) { Some(starter) } else { None }
    }
}

/// Whether the members that are not lost suffice to elect a primary without losing committed entries.
fn can_elect_without(local: &LocalState, is_lost: impl Fn(Member) -> bool) -> bool {
    let members = &local.configuration().in_sync;
    let needed = if local.is_voting() { majority_of(members.len()) } else { 1 };
    // A placeholder has no data to lose.
    members.iter().filter(|member| member.is_placeholder() || !is_lost(**member)).count() >= needed
}
