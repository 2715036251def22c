//! Delays commit notices, so that a busy node sends no network message for them.
//!
//! The next append of its group makes a notice unnecessary. Any other message to the same node takes it along, because
//! the transport batches the messages of one iteration. Only a notice that finds neither travels alone.

use crate::event::Output;
use fulcrum_replication::Message;
use fulcrum_types::{GroupId, Mono, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;

/// The longest wait of a notice. The timer of the event loop can add 2 ms, and the sum must stay below 5 ms.
const DELAY: Duration = Duration::from_micros(2_500);

/// The waiting notices of a node: at most one per peer and group.
#[derive(Default)]
pub(crate) struct CommitNotices {
    peers: BTreeMap<NodeId, PeerNotices>,
}

#[derive(Default)]
struct PeerNotices {
    groups: BTreeMap<GroupId, Message>,
    /// When the notices leave at the latest, if there are any.
    due: Mono,
}

impl CommitNotices {
    /// Adds a notice, in place of an older one of its group.
    pub(super) fn hold(&mut self, now: Mono, to: NodeId, group: GroupId, message: Message) {
        let peer = self.peers.entry(to).or_default();
        if peer.groups.is_empty() {
            peer.due = now + DELAY;
        }
        peer.groups.insert(group, message);
    }

    /// Drops a notice, because an append carries the commit index.
    pub(super) fn cancel(&mut self, to: NodeId, group: GroupId) {
        if let Some(peer) = self.peers.get_mut(&to) {
            peer.groups.remove(&group);
        }
    }

    /// Moves the notices to `out` that are due, or whose peer gets one of the `outgoing` messages.
    pub(crate) fn release(&mut self, now: Mono, outgoing: &[Output], out: &mut Vec<Output>) {
        for (node, peer) in self.peers.iter_mut().filter(|(_, peer)| !peer.groups.is_empty()) {
            let is_for_peer = |output: &Output| matches!(output, Output::Send { to, .. } if to == node);
            if now < peer.due && !outgoing.iter().any(is_for_peer) {
                continue;
            }
            while let Some((group, message)) = peer.groups.pop_first() {
                out.push(Output::Send { to: *node, group, message });
            }
        }
    }

    /// When the next notice is due.
    pub(crate) fn next_due(&self) -> Option<Mono> {
        self.peers.values().filter(|peer| !peer.groups.is_empty()).map(|peer| peer.due).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_replication::Header;
    use fulcrum_replication::ordered::Body;
    use fulcrum_types::Index;

    fn notice(through: u64) -> Message {
        Message { header: Header::default(), body: Body::Commit { through: Index(through) } }
    }

    #[test]
    fn a_message_of_another_group_takes_along_only_the_notices_for_its_node() {
        let mut notices = CommitNotices::default();
        notices.hold(Mono(0), NodeId(2), GroupId(1), notice(7));
        notices.hold(Mono(0), NodeId(3), GroupId(1), notice(7));

        let mut out = Vec::new();
        let message = Message { header: Header::default(), body: Body::Intact };
        notices.release(Mono(0), &[Output::Send { to: NodeId(2), group: GroupId(9), message }], &mut out);
        assert!(matches!(out[..], [Output::Send { to: NodeId(2), group: GroupId(1), .. }]));
        assert_eq!(notices.next_due(), Some(Mono(0) + DELAY));
    }

    #[test]
    fn a_later_commit_replaces_a_notice_without_delaying_it() {
        let mut notices = CommitNotices::default();
        notices.hold(Mono(0), NodeId(2), GroupId(1), notice(7));
        notices.hold(Mono(0) + DELAY / 2, NodeId(2), GroupId(1), notice(8));

        let mut out = Vec::new();
        notices.release(Mono(0) + DELAY, &[], &mut out);
        assert!(matches!(&out[..], [Output::Send { message, .. }] if *message == notice(8)));
        assert_eq!(notices.next_due(), None);
    }
}
