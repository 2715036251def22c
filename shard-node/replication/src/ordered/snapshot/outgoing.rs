//! The chunks of one transfer at its sender: flow control, and retransmission.
//!
//! The sender requests one chunk at a time from the runner, and keeps it until the peer has confirmed it.
//!
//! ```text
//! | confirmed and dropped | in flight | waiting        | still at the runner |
//! 0                       ^ confirmed ^ next_to_send   ^ supplied()
//! ```
//!
//! If the peer reports a gap, the sender repeats all chunks from there on (go-back-N).

use crate::contract::body::Body;
use crate::contract::{Effect, SnapshotChunk, TransferId};
use crate::ordered::local::Envelope;
use crate::ordered::window::TransferWindow;
use fulcrum_types::{Index, Mono, NodeId};
use std::collections::VecDeque;
use std::time::Duration;

/// During a stall, the timeout for a chunk grows up to this multiple.
const STALL_TIMEOUT_FACTOR: u32 = 4;

/// State of a transfer at the sender.
#[derive(Clone, Debug)]
pub(crate) struct Outgoing {
    to: NodeId,
    transfer: TransferId,
    /// The snapshot contains at least the entries through this index. Compaction keeps the later ones.
    covers: Index,
    /// Whether the runner owes the next chunk.
    awaits_runner: bool,
    /// Number of chunks that the peer has confirmed.
    confirmed: u64,
    /// Last index of the snapshot. None until the runner has passed the last chunk.
    end: Option<Index>,
    /// The chunks from number `confirmed` on, whether or not they were sent.
    unconfirmed: VecDeque<SnapshotChunk>,
    /// Number of the next chunk to send.
    next_to_send: u64,
    /// Whether the sender has repeated its chunks since the last progress or timeout. Each chunk after a lost one
    /// reports the same gap.
    has_repeated: bool,
    /// Whether the snapshot repairs a damaged state. That is always urgent, because the peer applies nothing meanwhile.
    is_repair: bool,
    window: TransferWindow,
    last_sent: Mono,
    last_progress: Mono,
}

impl Outgoing {
    /// Asks the runner for a snapshot of the state machine, which has applied all entries through `applied`.
    pub(crate) fn begin(
        now: Mono,
        to: NodeId,
        transfer: TransferId,
        applied: Index,
        effects: &mut Vec<Effect>,
    ) -> Self {
        effects.push(Effect::SnapshotWanted { to, transfer });

        // The first request is on its way, so the transfer starts by waiting for the runner.
        Self {
            to,
            transfer,
            covers: applied,
            awaits_runner: true,
            confirmed: 0,
            end: None,
            unconfirmed: VecDeque::new(),
            next_to_send: 0,
            has_repeated: false,
            is_repair: false,
            window: TransferWindow::default(),
            last_sent: now,
            last_progress: now,
        }
    }

    pub(super) fn into_repair(self) -> Self {
        Self { is_repair: true, ..self }
    }

    pub(crate) fn matches(&self, to: NodeId, transfer: TransferId) -> bool {
        self.to == to && self.transfer == transfer
    }

    pub(crate) fn receiver(&self) -> NodeId {
        self.to
    }

    pub(crate) fn covers(&self) -> Index {
        self.covers
    }

    /// Number of chunks that the runner has passed.
    fn supplied(&self) -> u64 {
        self.confirmed + self.unconfirmed.len() as u64
    }

    /// Takes the next chunk from the runner.
    pub(crate) fn add(&mut self, now: Mono, chunk: SnapshotChunk) {
        if !self.awaits_runner || chunk.number != self.supplied() {
            return;
        }

        self.awaits_runner = false;
        self.end = chunk.last.as_ref().map(|meta| meta.position.index);
        self.window.add(now, chunk.number, chunk.data.len());
        self.unconfirmed.push_back(chunk);
    }

    /// Updates [`SnapshotOffer::is_dispensable`](crate::contract::SnapshotOffer::is_dispensable), unless the peer has
    /// accepted the offer.
    pub(crate) fn set_dispensable(&mut self, is_dispensable: bool) {
        if let Some(offer) = self.unconfirmed.front_mut().and_then(|chunk| chunk.offer.as_mut()) {
            offer.is_dispensable = is_dispensable;
        }
    }

    /// How long the offer has waited for the peer. Zero if there is none, or the peer has accepted it.
    pub(crate) fn offer_wait(&self, now: Mono) -> Duration {
        let is_offered = self.unconfirmed.front().is_some_and(|chunk| chunk.offer.is_some());
        if is_offered { self.stalled_for(now) } else { Duration::ZERO }
    }

    /// Sends the chunks that wait.
    pub(crate) fn send(&mut self, now: Mono, envelope: Envelope, effects: &mut Vec<Effect>) {
        let in_flight = (self.next_to_send - self.confirmed) as usize;
        for chunk in self.unconfirmed.iter().skip(in_flight) {
            let body = Body::Snapshot { transfer: self.transfer, chunk: chunk.clone(), covers: self.covers };
            envelope.send(self.to, body, effects);
            self.last_sent = now;
        }
        self.next_to_send = self.supplied();
    }

    /// Sends the newest chunk again if nothing has happened for `after`, or for up to 4 times as long during a stall.
    /// The answer shows whether earlier chunks are lost or only late.
    pub(crate) fn resend(&mut self, now: Mono, after: Duration, envelope: Envelope, effects: &mut Vec<Effect>) {
        let timeout = (self.stalled_for(now) / 2).clamp(after, after * STALL_TIMEOUT_FACTOR);
        if let Some(newest) = self.unconfirmed.back()
            && now.since(self.last_sent.max(self.last_progress)) > timeout
        {
            self.next_to_send = self.next_to_send.min(newest.number);
            self.has_repeated = false;
        }
        self.send(now, envelope, effects);
    }

    /// Records that the peer has all chunks before `next`. With `has_gap`, it has dropped a later one.
    pub(crate) fn confirm(&mut self, now: Mono, next: u64, has_gap: bool) {
        if !(self.confirmed..=self.supplied()).contains(&next) {
            return;
        }

        if next > self.confirmed {
            self.unconfirmed.drain(..(next - self.confirmed) as usize);
            self.window.confirm(now, next);
            self.confirmed = next;
            self.next_to_send = self.next_to_send.max(next);
            self.last_progress = now;
            self.has_repeated = false;
        }

        // The peer stages chunks only in order, so all chunks from the gap on are lost.
        if has_gap && !self.has_repeated {
            self.has_repeated = true;
            self.next_to_send = next;
        }
    }

    /// Asks the runner for another chunk, if the window has room.
    pub(crate) fn request_chunk(&mut self, is_urgent: bool, effects: &mut Vec<Effect>) {
        self.window.set_urgent(is_urgent || self.is_repair);
        if self.end.is_none() && !self.awaits_runner && self.window.has_room() {
            let number = self.supplied();
            effects.push(Effect::SnapshotNext { to: self.to, transfer: self.transfer, number });
            self.awaits_runner = true;
        }
    }

    /// The effect that lets the runner release the snapshot.
    pub(crate) fn release(&self) -> Effect {
        Effect::SnapshotDone { to: self.to, transfer: self.transfer }
    }

    /// Whether the peer has confirmed some chunks, but not all.
    pub(crate) fn is_under_way(&self) -> bool {
        self.has_begun() && !self.is_finished()
    }

    /// Whether the peer has confirmed a chunk.
    pub(crate) fn has_begun(&self) -> bool {
        self.confirmed > 0
    }

    /// Whether the peer has confirmed the last chunk.
    pub(crate) fn is_finished(&self) -> bool {
        self.end.is_some() && self.unconfirmed.is_empty()
    }

    pub(crate) fn stalled_for(&self, now: Mono) -> Duration {
        now.since(self.last_progress)
    }

    /// The last index that the snapshot is known to contain.
    pub(crate) fn last_index(&self) -> Index {
        self.end.unwrap_or(self.covers)
    }

    pub(crate) fn unconfirmed_bytes(&self) -> usize {
        self.window.bytes()
    }

    /// Whether the peer already has everything that the snapshot contains.
    pub(crate) fn is_covered_by(&self, persisted: Index) -> bool {
        self.end.is_some_and(|end| persisted >= end)
    }
}
