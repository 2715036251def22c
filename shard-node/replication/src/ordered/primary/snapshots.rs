//! Decides when the primary begins and ends a snapshot transfer. [`crate::ordered::snapshot`] describes the transfers.
//!
//! A transfer begins when a peer that answers needs entries which the log no longer has. It pauses while the peer is
//! silent. The primary aborts it if the peer stays away too long, has discarded its chunks, or could not continue from
//! the log afterwards.
//!
//! A *repair* is a transfer to a peer whose state is damaged. The peer follows the log meanwhile, so the transfer is
//! not a part of its [`Flow`].

use super::peers::Peers;
use super::progress::{Flow, PeerProgress};
use crate::contract::{Effect, Header, TransferId};
use crate::ordered::local::LocalState;
use crate::ordered::snapshot::{CHUNK_WAIT_MAX, Outgoing, resend_timeout};
use fulcrum_types::{Mono, NodeId, Now};
use std::time::Duration;

/// The primary replaces an outdated snapshot whose offer has waited this long. The snapshot keeps deleted data on the
/// primary's disk, and a newer one may be small enough for the peer.
const OFFER_WAIT_MAX: Duration = Duration::from_secs(30);

impl Peers {
    /// Starts a snapshot transfer to each peer that needs entries which are no longer in the log. Resends unconfirmed
    /// chunks, and ends the transfers that cannot succeed.
    pub(super) fn tend_snapshots(&mut self, local: &mut LocalState, now: Now, effects: &mut Vec<Effect>) {
        // These facts are the same for all peers.
        let envelope = local.envelope(now);
        let stored_after = local.log().stored_after();
        let silent_after = local.options().silent_after;
        let absence_max = local.options().absence_max();

        // On a full disk, a transfer continues even if the entries after it are gone. Each new transfer doubles the
        // log's size limit there, so quick restarts would use up the disk.
        let may_restart = local.options().serves_absent_peers();

        // A peer that receives a snapshot does not follow the log.
        let is_sending = self.iter().any(|peer| matches!(peer.flow, Flow::Snapshot(_)));
        // A damaged primary may be unable to finish a snapshot, and the peer may have the last copy of a record.
        let are_receivers_dispensable =
            is_sending && !local.health.is_state_damaged && self.has_quorum_on_log(local, now.mono);

        for peer in self.iter_mut() {
            let silence = peer.silence(now.mono);
            let needs_new_snapshot = peer.data.is_some() && peer.needs_entries_after(stored_after).is_none();
            let is_left_behind = peer.is_left_behind();

            match &mut peer.flow {
                Flow::Snapshot(outgoing) => {
                    // A transfer is futile if the log cannot continue after it, or if the peer stays away.
                    let is_futile = (needs_new_snapshot && may_restart) || silence > absence_max;
                    if is_futile {
                        peer.abort_transfer(effects);
                    } else if outgoing.offer_wait(now.mono) > OFFER_WAIT_MAX && outgoing.covers() < local.applied() {
                        peer.withdraw_offer(effects);
                    } else if silence <= silent_after {
                        outgoing.set_dispensable(are_receivers_dispensable);
                        outgoing.resend(now.mono, resend_timeout(local.options()), envelope, effects);
                    }
                }
                // Only a peer that answers gets a snapshot, because the snapshot occupies this node's disk.
                Flow::Probe { .. } if needs_new_snapshot && silence <= silent_after && !is_left_behind => {
                    let transfer = local.transfers.next_id();
                    peer.begin_snapshot(Outgoing::begin(now.mono, peer.node, transfer, local.applied(), effects));
                }
                Flow::Probe { .. } | Flow::Stream => {}
            }
        }
    }

    /// Begins a snapshot for a suspended peer that has requested one.
    pub(crate) fn offer_snapshot(&mut self, local: &mut LocalState, now: Mono, to: NodeId, effects: &mut Vec<Effect>) {
        let Some(peer) = self.get_mut(to) else { return };
        let is_outdated = peer.data.is_some() && peer.persisted < local.applied();
        if is_outdated && peer.is_suspended(local) && !peer.receives_snapshot() {
            let transfer = local.transfers.next_id();
            peer.begin_snapshot(Outgoing::begin(now, to, transfer, local.applied(), effects));
        }
    }

    /// Begins to replace a peer's damaged state, unless a snapshot is on its way to that peer.
    pub(crate) fn begin_repair(&self, local: &mut LocalState, now: Mono, to: NodeId, effects: &mut Vec<Effect>) {
        let Some(peer) = self.get(to) else { return };
        let is_receiving = matches!(peer.flow, Flow::Snapshot(_))
            || peer.awaited_snapshot.is_some()
            || local.transfers.detached().iter().any(|outgoing| outgoing.receiver() == to);
        // The peer installs no snapshot that is older than its own state.
        let can_repair = !local.health.is_state_damaged && local.applied() >= peer.applied;
        if is_receiving || !can_repair || !peer.is_reachable(now, local.options()) {
            return;
        }

        let transfer = local.transfers.next_id();
        let outgoing = Outgoing::begin(now, to, transfer, local.applied(), effects);
        local.transfers.add_repair(outgoing);
    }

    /// The transfer that this primary has begun for a peer.
    pub(crate) fn snapshot_to(&mut self, to: NodeId) -> Option<&mut Outgoing> {
        match &mut self.get_mut(to)?.flow {
            Flow::Snapshot(outgoing) => Some(outgoing),
            Flow::Probe { .. } | Flow::Stream => None,
        }
    }

    /// Records that a peer needs chunk `next`. Returns false if the report is from another incarnation than the one
    /// that receives the transfer.
    pub(crate) fn note_snapshot_progress(
        &mut self,
        now: Mono,
        from: NodeId,
        header: Header,
        transfer: TransferId,
        next: u64,
        effects: &mut Vec<Effect>,
    ) -> bool {
        // A report on a repair or on a transfer of an earlier epoch does not concern the peer's flow.
        let Some(peer) = self.get_mut(from) else { return true };
        let stall = match &peer.flow {
            Flow::Snapshot(outgoing) if outgoing.matches(from, transfer) => outgoing.stalled_for(now),
            _ => return true,
        };
        if peer.boot != Some(header.boot) {
            return false;
        }

        // After a long stall, a peer that asks for chunk 0 has discarded what it had staged.
        peer.note_heard(now);
        let has_discarded_chunks = next == 0 && stall > CHUNK_WAIT_MAX;
        if has_discarded_chunks {
            peer.abort_transfer(effects);
        }
        true
    }

    /// Whether writes wait for a peer's snapshot, or an earlier one was too slow. None if the node is not a peer.
    pub(crate) fn needs_snapshot_soon(&self, local: &LocalState, now: Mono, to: NodeId) -> Option<bool> {
        let peer = self.get(to)?;
        Some(self.awaits_catch_up(local, now) || peer.snapshot_count() > 1)
    }

    /// Whether the peers that follow the log in memory are too few for writes.
    pub(super) fn awaits_catch_up(&self, local: &LocalState, now: Mono) -> bool {
        self.present_members(local, now) < local.options().min_in_sync || !self.has_quorum_on_log(local, now)
    }

    /// Whether the members that follow the log in memory can commit without `node`.
    pub(crate) fn commits_without(&self, local: &LocalState, now: Mono, node: NodeId) -> bool {
        let follows_log = |peer: &PeerProgress| peer.node != node && follows_log(local, now, peer);
        if local.is_voting() {
            return self.has_quorum(local, follows_log);
        }

        // The primary would remove `node` from the in-sync set.
        let remaining = 1 + self.backups(local).filter(|peer| follows_log(peer)).count();
        remaining >= local.options().min_in_sync
    }

    /// Whether the members that follow the log in memory can commit.
    fn has_quorum_on_log(&self, local: &LocalState, now: Mono) -> bool {
        self.has_quorum(local, |peer| follows_log(local, now, peer))
    }

    /// Size of the snapshot chunks or evicted entries that a peer has not confirmed, in bytes.
    pub(crate) fn unconfirmed_bytes(&self, local: &LocalState, to: NodeId) -> usize {
        let Some(peer) = self.get(to) else { return 0 };
        match &peer.flow {
            Flow::Snapshot(outgoing) => outgoing.unconfirmed_bytes(),
            // A peer under repair confirms its entries only afterwards, so they must not hold back the chunks.
            _ if local.transfers.detached().iter().any(|outgoing| outgoing.receiver() == to) => 0,
            _ if peer.persisted < local.log().compacted().index => peer.in_flight.bytes(),
            _ => 0,
        }
    }
}

/// Whether a peer receives the entries that are in memory.
fn follows_log(local: &LocalState, now: Mono, peer: &PeerProgress) -> bool {
    let receives_entries = !matches!(peer.flow, Flow::Snapshot(_)) && !peer.is_suspended(local);
    receives_entries && peer.is_responsive(now, local.options()) && peer.next > local.log().compacted().index
}
