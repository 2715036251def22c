//! Requests and messages that wait for the disk before their replica sees them.
//!
//! A leaderless core reads while it changes its state, so it cannot stop at a missing block. The node therefore first
//! reads what the replica will read, as an attempt of a [`Fetch`]. Pages of backups, writes above a quota and the
//! last part of a snapshot take the same way. To the replica, the wait looks like a delay of the network.
//!
//! An attempt returns `None` if it has missed a block. Background threads then load the block, and [`Node::unpark`]
//! handles the event again from the start.

use super::Node;
use crate::event::{Event, RequestId};
use crate::log::ReplicaFault;
use bytes::Bytes;
use fulcrum_replication::Message;
use fulcrum_replication::ordered::Body;
use fulcrum_storage::Fetch;
use fulcrum_types::{GroupId, GroupRequest, Mono, NodeId, Now, RequestError};

/// The node drops further messages once the parked ones have this many bytes. Their senders repeat them.
const MESSAGE_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The events that wait for the disk, in order of arrival.
#[derive(Default)]
pub(super) struct ParkedEvents {
    events: Vec<ParkedEvent>,
    /// Size of the messages among them.
    message_bytes: usize,
}

struct ParkedEvent {
    event: Event,
    fetch: Fetch,
    since: Mono,
}

impl Node {
    /// Returns the request if its replica can handle it without waiting for the disk. Otherwise parks the request, or
    /// rejects it if its records are unreadable. Answers the read of a pin itself.
    pub(super) fn prefetch_or_park_request(
        &mut self,
        now: Mono,
        id: RequestId,
        request: GroupRequest,
        mut fetch: Fetch,
    ) -> Option<GroupRequest> {
        debug_assert!(self.replicas.is_running(request.group), "an admitted request must have a replica");

        // Most requests can wait for the disk inside their replica.
        let replica = self.replicas.get_mut(request.group)?;
        if !replica.reads_at_once(&self.context, &request.operation) {
            return Some(request);
        }

        // Parked requests keep their deadline.
        match fetch.attempt(|| replica.prefetch_request(&mut self.context, now, &request.operation)) {
            None => {
                self.context.requests.insert(id, request.group, now + request.deadline);
                self.parked.events.push(ParkedEvent { event: Event::Request { id, request }, fetch, since: now });
            }
            Some(Err(ReplicaFault::Unreadable(reason))) => {
                self.context.reply(id, Err(RequestError::Stopped { reason }))
            }
            Some(Ok(Some(response))) => self.context.reply(id, response),
            // The replica meets any other fault again.
            Some(_) => return Some(request),
        }
        None
    }

    /// Returns the message if its replica can handle it without waiting for the disk. Otherwise parks the message.
    /// Drops it if too many are parked, or if its records are unreadable.
    pub(super) fn prefetch_or_park_message(
        &mut self,
        now: Mono,
        from: NodeId,
        group: GroupId,
        message: Message,
        mut fetch: Fetch,
    ) -> Option<Message> {
        let Some(bytes) = content_with_reads(&message) else { return Some(message) };
        let Some(replica) = self.replicas.get_mut(group) else { return Some(message) };

        // A dropped message counts as lost in the network.
        match fetch.attempt(|| replica.prefetch_message(&mut self.context, bytes)) {
            None if self.parked.message_bytes < MESSAGE_BYTES_MAX => {
                self.parked.message_bytes += bytes.len();
                self.parked.events.push(ParkedEvent { event: Event::Peer { from, group, message }, fetch, since: now });
                None
            }
            None | Some(Err(ReplicaFault::Unreadable(_))) => None,
            Some(_) => Some(message),
        }
    }

    /// Handles the parked events whose reads have ended.
    pub(super) fn unpark(&mut self, now: Now) {
        let ready: Vec<_> = self.parked.events.extract_if(.., |parked| !parked.fetch.is_pending()).collect();

        // Each event starts over, and can be parked again if it needs further blocks.
        for ParkedEvent { event, fetch, since } in ready {
            match event {
                Event::Request { id, mut request } => {
                    // A request that was cancelled or has expired is no longer registered.
                    let Some(_group) = self.context.requests.remove(id) else { continue };
                    request.deadline = request.deadline.saturating_sub(now.mono.since(since));
                    self.request(now, id, request, fetch);
                }
                Event::Peer { from, group, message } => {
                    self.parked.message_bytes -= content_with_reads(&message).map_or(0, Bytes::len);
                    self.receive(now, from, group, message, fetch);
                }
                _ => debug_assert!(false, "only requests and messages are parked"),
            }
        }
        debug_assert!(!self.parked.events.is_empty() || self.parked.message_bytes == 0, "parked bytes have leaked");
    }
}

/// Returns the data of a message whose replica reads from the store as soon as it receives the message.
fn content_with_reads(message: &Message) -> Option<&Bytes> {
    match &message.body {
        Body::Leaderless { bytes, .. } => Some(bytes),
        Body::Snapshot { chunk, .. } if chunk.last.is_some() => Some(&chunk.data),
        _ => None,
    }
}
