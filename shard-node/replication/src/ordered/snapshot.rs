//! Snapshot transfers to peers that need entries which the log no longer contains.
//!
//! The primary's runner takes a snapshot at the applied index and passes it to the core chunk by chunk. The peer stages
//! the chunks separately from its state, and installs the snapshot atomically when the last chunk arrives. The logs
//! keep the entries after the snapshot, within the limits of `primary::retention`.
//!
//! A transfer survives lost messages and stalls. It ends if either side restarts, or if those entries are gone.
//!
//! A stalled primary loses its role, so a transfer also survives its epoch. The **former** primary continues once it
//! knows that the snapshot is committed in the history of the new epoch. The receiver asks the new primary to wait.
//!
//! A snapshot also **repairs** a peer whose state is damaged. That peer keeps its data id, its vote and the entries after
//! the snapshot, so it counts towards every quorum during the transfer.
//!
//! In `paxos`, a voter can also send a snapshot to the winner of an election (`backup::fetch`).

mod incoming;
mod outgoing;

pub(super) use incoming::{CHUNK_WAIT_MAX, Incoming, TransferSource};
pub(super) use outgoing::Outgoing;

use crate::contract::{Effect, Options, TransferId};
use std::time::Duration;

/// Transfer id of the snapshot that a voter sends to an election winner in `paxos`. An epoch has at most one such
/// transfer. A receiver prefers the transfer with the higher id, so a transfer from the primary (id 1 or higher)
/// replaces this one.
pub(super) const FROM_VOTER: TransferId = TransferId(0);

/// How long a current or former primary waits for a confirmation before it sends a chunk again.
pub(super) fn resend_timeout(options: &Options) -> Duration {
    options.silent_after / 4
}

/// The part of a primary's transfers that outlasts its role.
#[derive(Clone, Debug, Default)]
pub(crate) struct Transfers {
    /// The last snapshot transfer that this incarnation has begun as primary.
    last_id: TransferId,
    /// The transfers that belong to no peer's flow of entries: repairs, and those of earlier epochs.
    detached: Vec<Outgoing>,
}

impl Transfers {
    pub(super) fn next_id(&mut self) -> TransferId {
        self.last_id.0 += 1;
        self.last_id
    }

    pub(super) fn detached(&self) -> &[Outgoing] {
        &self.detached
    }

    pub(super) fn detached_mut(&mut self) -> &mut [Outgoing] {
        &mut self.detached
    }

    pub(super) fn add_repair(&mut self, outgoing: Outgoing) {
        self.detached.push(outgoing.into_repair());
    }

    /// Continues a transfer after this replica has stepped down, if the peer has a part of it.
    pub(super) fn keep_if_under_way(&mut self, outgoing: Outgoing, effects: &mut Vec<Effect>) {
        if outgoing.is_under_way() {
            self.detached.push(outgoing);
        } else {
            effects.push(outgoing.release());
        }
    }

    /// Ends the selected detached transfers.
    pub(super) fn end_where(&mut self, effects: &mut Vec<Effect>, should_end: impl Fn(&Outgoing) -> bool) {
        for outgoing in self.detached.extract_if(.., |outgoing| should_end(outgoing)) {
            effects.push(outgoing.release());
        }
    }
}
