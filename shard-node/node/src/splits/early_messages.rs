//! Holds the messages to a child from nodes that have learned of the decision first. Their senders would repeat them
//! only after a heartbeat or a timeout.

use fulcrum_replication::Message;
use fulcrum_replication::ordered::Body;
use fulcrum_types::{Entry, NodeId};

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
    pub(crate) fn push(&mut self, from: NodeId, message: Message) {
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

    pub(crate) fn take(&mut self) -> Vec<(NodeId, Message)> {
        std::mem::take(self).messages
    }
}
