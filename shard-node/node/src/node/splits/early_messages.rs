//! Holds the messages to a child from nodes that have learned of the decision first. Their senders would repeat them
//! only after a heartbeat or a timeout.

use super::Node;
use fulcrum_replication::Message;
use fulcrum_replication::ordered::Body;
use fulcrum_storage::Fetch;
use fulcrum_types::{Entry, GroupId, NodeId, Now};

/// A split keeps early messages up to this size, and drops further ones.
const EARLY_BYTES_MAX: usize = 256 * 1024;

/// The messages to one child, in the order of their arrival.
#[derive(Default)]
pub(super) struct EarlyMessages {
    messages: Vec<(NodeId, Message)>,
    bytes: usize,
}

impl EarlyMessages {
    /// Keeps a message that replicates writes. No request waits for the other kinds.
    fn push(&mut self, from: NodeId, message: Message) {
        let content_bytes = match &message.body {
            Body::Leaderless { bytes, .. } => bytes.len(),
            Body::Append { entries, .. } => entries.iter().map(Entry::size).sum(),
            _ => return,
        };
        let bytes = self.bytes + size_of::<Message>() + content_bytes;
        if bytes <= EARLY_BYTES_MAX {
            self.bytes = bytes;
            self.messages.push((from, message));
        }
    }
}

impl Node {
    /// Keeps a message for a group without a replica, if that group is the child of a running split.
    pub(in crate::node) fn hold_early_message(&mut self, from: NodeId, group: GroupId, message: Message) {
        if let Some(split) = self.splits.values_mut().find(|split| split.plan.child == group) {
            split.early_messages.push(from, message);
        }
    }

    /// Passes the held messages to the children that this node now hosts.
    pub(in crate::node) fn deliver_early_messages(&mut self, now: Now) {
        let decided = self.splits.values_mut().filter(|split| self.replicas.contains_key(&split.plan.child));
        let held: Vec<_> = decided.map(|split| (split.plan.child, std::mem::take(&mut split.early_messages))).collect();
        for (child, early) in held {
            for (from, message) in early.messages {
                self.receive(now, from, child, message, Fetch::default());
            }
        }
    }
}
