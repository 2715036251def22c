//! Bounded queue of messages to one peer. When it is full, the oldest message is dropped.
//!
//! The replication protocol retransmits lost messages, and newer messages are more useful than older ones. Dropping the
//! oldest therefore keeps a slow link useful. While the peer is disconnected, the queue keeps only the last 64
//! messages, because older ones would be outdated after a reconnect. That limit does not apply during the first attempt
//! to connect: in a failover, all groups can send their first messages to a peer at once.

use super::MAX_PEER_MESSAGE_BYTES;
use bytes::Bytes;
use fulcrum_api::wire::internal::{PeerBatch, PeerMessage};
use futures::Stream;
use parking_lot::Mutex;
use prost::Message;
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

/// Messages kept while there is no connection.
const KEPT_OFFLINE: usize = 64;
/// Approximate size limit of a batch in bytes. A larger message is sent in a batch of its own.
const BATCH_BYTES: usize = 1024 * 1024;
/// Estimated size of a message without its body, in bytes.
const MESSAGE_OVERHEAD_BYTES: usize = 48;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum LinkState {
    /// The first attempt to connect has not ended yet.
    #[default]
    Connecting,
    Online,
    Offline,
}

#[derive(Default)]
struct QueueState {
    messages: VecDeque<PeerMessage>,
    bytes: usize,
    link: LinkState,
    /// Grows whenever the link goes offline, which ends the [`Batches`] of the old connection.
    connection_number: u64,
    waker: Option<Waker>,
    dropped: u64,
    sent: u64,
    has_logged_oversized: bool,
}

impl QueueState {
    fn shrink_for_offline(&mut self) {
        while self.messages.len() > KEPT_OFFLINE {
            self.drop_oldest();
        }
    }

    /// Counts a message that is too large to send. Logs only the first one.
    fn drop_oversized(&mut self, message: &PeerMessage) {
        self.dropped += 1;
        if !self.has_logged_oversized {
            self.has_logged_oversized = true;
            let group = message.group;
            let bytes = message.body.len();
            tracing::error!(group, bytes, "dropped a message to a peer that exceeds the size limit; this is a bug");
        }
    }

    fn drop_oldest(&mut self) {
        if let Some(oldest) = self.messages.pop_front() {
            self.bytes -= queued_size(&oldest.body);
            self.dropped += 1;
        }
    }
}

fn queued_size(body: &Bytes) -> usize {
    MESSAGE_OVERHEAD_BYTES + body.len()
}

/// The queues of the two streams to one peer. Clones share them.
#[derive(Clone)]
pub(crate) struct LinkQueues {
    pub(crate) ordinary: Arc<StreamQueue>,
    pub(crate) snapshots: Arc<StreamQueue>,
}

impl LinkQueues {
    pub(crate) fn new(bound_bytes: usize) -> Self {
        Self { ordinary: StreamQueue::new(bound_bytes), snapshots: StreamQueue::new(bound_bytes) }
    }

    pub(crate) fn set_online(&self, online: bool) {
        self.ordinary.set_online(online);
        self.snapshots.set_online(online);
    }

    /// The sum of both queues.
    pub(crate) fn depth(&self) -> Depth {
        let ordinary = self.ordinary.depth();
        let snapshots = self.snapshots.depth();
        Depth {
            messages: ordinary.messages + snapshots.messages,
            bytes: ordinary.bytes + snapshots.bytes,
            online: ordinary.online,
            dropped: ordinary.dropped + snapshots.dropped,
            sent: ordinary.sent + snapshots.sent,
        }
    }
}

/// The queue of one stream.
pub(crate) struct StreamQueue {
    state: Mutex<QueueState>,
    bound_bytes: usize,
}

/// Length and statistics of a queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Depth {
    pub(crate) messages: usize,
    pub(crate) bytes: usize,
    pub(crate) online: bool,
    pub(crate) dropped: u64,
    pub(crate) sent: u64,
}

impl StreamQueue {
    pub(crate) fn new(bound_bytes: usize) -> Arc<Self> {
        Arc::new(Self { state: Mutex::default(), bound_bytes })
    }

    /// Queues a message, and drops the oldest ones if the queue is over its limit.
    pub(crate) fn push(&self, message: PeerMessage) {
        let mut state = self.state.lock();
        // An oversized message would break the link that all groups share, and again with each retransmission.
        if message.encoded_len() + MESSAGE_OVERHEAD_BYTES > MAX_PEER_MESSAGE_BYTES {
            state.drop_oversized(&message);
            return;
        }

        // The new message stays even if it exceeds the limit alone.
        state.bytes += queued_size(&message.body);
        state.messages.push_back(message);
        while state.messages.len() > 1 && state.bytes > self.bound_bytes {
            state.drop_oldest();
        }
        if state.link == LinkState::Offline {
            state.shrink_for_offline();
        }

        // Wake the stream outside the lock.
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    pub(crate) fn set_online(&self, online: bool) {
        let mut state = self.state.lock();
        if online {
            state.link = LinkState::Online;
        } else {
            state.link = LinkState::Offline;
            state.connection_number += 1;
            state.shrink_for_offline();
        }
        if let Some(waker) = state.waker.take() {
            waker.wake();
        }
    }

    pub(crate) fn depth(&self) -> Depth {
        let state = self.state.lock();
        Depth {
            messages: state.messages.len(),
            bytes: state.bytes,
            online: state.link == LinkState::Online,
            dropped: state.dropped,
            sent: state.sent,
        }
    }

    /// Returns the stream for the current connection. It begins with `introduction`.
    pub(crate) fn batches(self: &Arc<Self>, introduction: Option<PeerBatch>) -> Batches {
        Batches { queue: self.clone(), connection_number: self.state.lock().connection_number, introduction }
    }

    /// Takes the next batch for the stream of a connection. Ends that stream if the connection has closed.
    fn poll_batch(&self, connection_number: u64, context: &mut Context<'_>) -> Poll<Option<PeerBatch>> {
        let mut state = self.state.lock();
        if state.connection_number != connection_number {
            return Poll::Ready(None);
        }
        if state.messages.is_empty() {
            state.waker = Some(context.waker().clone());
            return Poll::Pending;
        }

        // A batch has at least one message, whatever its size.
        let mut batch = PeerBatch::default();
        let mut bytes = 0;
        while let Some(next) = state.messages.front() {
            let next_bytes = queued_size(&next.body);
            if bytes > 0 && bytes + next_bytes > BATCH_BYTES {
                break;
            }
            bytes += next_bytes;
            batch.messages.extend(state.messages.pop_front());
        }

        state.bytes -= bytes;
        state.sent += batch.messages.len() as u64;
        Poll::Ready(Some(batch))
    }
}

/// Stream of the queued messages in batches. It ends when the link goes offline, because the HTTP/2 library can keep
/// an abandoned stream, which would then take the messages of the next connection.
pub(crate) struct Batches {
    queue: Arc<StreamQueue>,
    connection_number: u64,
    introduction: Option<PeerBatch>,
}

impl Stream for Batches {
    type Item = PeerBatch;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<PeerBatch>> {
        match self.introduction.take() {
            Some(first) => Poll::Ready(Some(first)),
            None => self.queue.poll_batch(self.connection_number, context),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::StreamExt;

    fn message(group: u64, len: usize) -> PeerMessage {
        PeerMessage { group, body: vec![0; len].into(), ..PeerMessage::default() }
    }

    fn groups(batch: &PeerBatch) -> Vec<u64> {
        batch.messages.iter().map(|message| message.group).collect()
    }

    #[tokio::test]
    async fn messages_queued_together_share_a_batch() {
        let queue = StreamQueue::new(1 << 20);
        queue.set_online(true);
        let mut batches = queue.batches(None);
        for group in 1..=3 {
            queue.push(message(group, 10));
        }
        assert_eq!(groups(&batches.next().await.unwrap()), [1, 2, 3]);
        assert_eq!(queue.depth(), Depth { online: true, sent: 3, ..Depth::default() });
    }

    #[tokio::test]
    async fn large_messages_are_split_and_a_huge_one_goes_alone() {
        let queue = StreamQueue::new(usize::MAX);
        queue.set_online(true);
        for len in [600 << 10, 600 << 10, 3 << 20, 10] {
            queue.push(message(1, len));
        }
        let batches = queue.batches(None);
        let lengths: Vec<_> = batches.take(4).map(|batch| batch.messages.len()).collect().await;
        assert_eq!(lengths, [1, 1, 1, 1]);
    }

    #[tokio::test]
    async fn the_stream_of_an_earlier_connection_takes_no_messages() {
        let queue = StreamQueue::new(1 << 20);
        let mut earlier = queue.batches(None);
        queue.set_online(false);
        queue.set_online(true);
        queue.push(message(1, 10));
        assert!(earlier.next().await.is_none());
        assert_eq!(groups(&queue.batches(None).next().await.unwrap()), [1]);
    }

    #[test]
    fn a_full_queue_drops_and_counts_its_oldest_messages() {
        let queue = StreamQueue::new(250);
        queue.set_online(true);
        for group in 1..=4 {
            queue.push(message(group, 100));
        }
        let depth = queue.depth();
        assert_eq!((depth.messages, depth.dropped), (1, 3));
        assert_eq!(queue.state.lock().messages[0].group, 4);
        // The queue keeps a message that by itself exceeds the queue's byte limit. Otherwise such a message could never
        // be sent.
        queue.push(message(5, 1000));
        assert_eq!(queue.depth().messages, 1);
    }

    #[test]
    fn a_message_that_would_break_the_link_is_dropped() {
        let queue = StreamQueue::new(usize::MAX);
        queue.push(message(1, MAX_PEER_MESSAGE_BYTES));
        queue.push(message(2, 10));
        assert_eq!((queue.depth().messages, queue.depth().dropped), (1, 1));
    }

    #[test]
    fn the_restored_siblings_of_all_replicas_fit_into_a_message() {
        let queue = StreamQueue::new(1 << 20);
        let writers = fulcrum_cluster::keyspace::MAX_REPLICATION_FACTOR as usize + 1;
        queue.push(message(1, writers * (15 << 20)));
        assert_eq!((queue.depth().messages, queue.depth().dropped), (1, 0));
    }

    #[test]
    fn only_the_latest_messages_are_kept_for_an_unreachable_peer() {
        let queue = StreamQueue::new(usize::MAX);
        for group in 0..500 {
            queue.push(message(group, 10));
        }
        assert_eq!(queue.depth().messages, 500, "the first attempt to connect has not failed yet");
        queue.set_online(false);
        for group in 500..1000 {
            queue.push(message(group, 10));
        }
        assert_eq!(queue.depth().messages, KEPT_OFFLINE);
        assert_eq!(queue.state.lock().messages[0].group, 1000 - KEPT_OFFLINE as u64);
    }
}
