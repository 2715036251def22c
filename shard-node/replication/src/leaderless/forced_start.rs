//! Stops a group that may have lost acknowledged writes, until an operator forces its start.
//!
//! A member is *lost* if its node has another data id than the configuration lists. W lost members can have had the
//! only copies of a write, so even the data of all other members is not provably complete. The replicas then keep their
//! data and reject requests, and none asks for its admission.
//!
//! A keyspace with W = 1 accepts the loss of writes with a single disk. Its groups stop only if all members are lost.

use super::message::Report;
use super::replica::Replica;
use fulcrum_types::{Member, NodeId};

/// What a replica has learned since its start, to decide whether its group waits for an operator.
#[derive(Debug, Default)]
pub(super) struct ForcedStart {
    /// Whether the metadata store has sent a configuration. The one on an older disk can list former members.
    is_configuration_confirmed: bool,
    /// The lost members whose writes an operator has given up.
    given_up: Vec<Member>,
}

impl ForcedStart {
    pub fn confirm_configuration(&mut self) {
        self.is_configuration_confirmed = true;
    }

    /// Whether the group is known to wait for an operator.
    pub fn is_needed(&self, replica: &Replica) -> bool {
        self.is_configuration_confirmed
            && self.is_stopped_by(replica, lost_members(replica, |node| current_report(replica, node)))
    }

    /// Whether the data that this replica has taken over can lack acknowledged writes.
    pub fn is_data_incomplete(&self, replica: &Replica) -> bool {
        self.is_stopped_by(replica, lost_members(replica, |node| replica.peers.covered_report(node)))
    }

    /// Gives up the writes of the members that are lost now. A later loss needs another forced start.
    pub fn force(&mut self, replica: &Replica) {
        if self.is_needed(replica) {
            self.given_up = lost_members(replica, |node| current_report(replica, node)).collect();
        }
    }

    fn is_stopped_by(&self, replica: &Replica, mut lost: impl Iterator<Item = Member> + Clone) -> bool {
        let members = replica.membership().in_sync.len();
        let fatal_count =
            if replica.options.write_quorum == 1 { members } else { replica.quorums().write().min(members) };
        lost.clone().count() >= fatal_count && lost.any(|member| !self.given_up.contains(&member))
    }
}

/// The last report of a peer, unless that peer may have been admitted since.
fn current_report(replica: &Replica, node: NodeId) -> Option<&Report> {
    if !replica.peers.is_reachable(node) {
        return None;
    }
    replica.peers.latest_report(node).filter(|report| report.responder.version == replica.membership().version)
}

fn lost_members<'a>(
    replica: &'a Replica,
    report_of: impl Fn(NodeId) -> Option<&'a Report> + Clone,
) -> impl Iterator<Item = Member> + Clone {
    replica.membership().in_sync.iter().copied().filter(move |member| {
        if member.node == replica.options.node {
            return member.data != replica.state.data;
        }
        report_of(member.node).is_some_and(|report| report.responder.data != member.data)
    })
}
