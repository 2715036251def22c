//! Configuration changes in flight: compare-and-swaps without a known result (rule "joint quorum").
//!
//! One attempt is in flight at a time. An attempt with an unknown outcome can still succeed until the configuration has
//! a newer version. Until then, commits and leases also require acknowledgements from the members of the proposed
//! in-sync set.

use crate::contract::CasId;
use fulcrum_types::{GroupConfiguration, Mono};
use std::time::Duration;

/// Maximum number of different proposals with unknown outcome. Beyond it, the core repeats one of them instead of
/// making a new one.
const MAX_UNSETTLED: usize = 8;

/// A compare-and-swap that waits for its response.
#[derive(Clone, Debug)]
struct Attempt {
    id: CasId,
    proposal: GroupConfiguration,
    since: Mono,
}

/// The compare-and-swaps of one replica that can still change the configuration.
#[derive(Clone, Debug, Default)]
pub(crate) struct Changes {
    last_id: u64,
    in_flight: Option<Attempt>,
    /// The proposals of earlier attempts with an unknown outcome, oldest first.
    unsettled: Vec<GroupConfiguration>,
    /// Earliest start of the next attempt.
    next_try: Mono,
}

impl Changes {
    /// Whether a new attempt may begin.
    pub(crate) fn may_try(&self, now: Mono) -> bool {
        self.in_flight.is_none() && now >= self.next_try
    }

    /// Whether every compare-and-swap of this replica has a known outcome, so that none can still change the
    /// configuration.
    pub(crate) fn is_settled(&self) -> bool {
        self.in_flight.is_none() && self.unsettled.is_empty()
    }

    pub(crate) fn has_unsettled(&self) -> bool {
        !self.unsettled.is_empty()
    }

    /// Proposals that may have succeeded or can still succeed.
    pub(crate) fn proposals(&self) -> impl Iterator<Item = &GroupConfiguration> {
        self.in_flight.iter().map(|attempt| &attempt.proposal).chain(&self.unsettled)
    }

    /// Begins a compare-and-swap attempt. Returns its id and the configuration to propose. If `MAX_UNSETTLED` proposals
    /// already have unknown outcomes, the oldest of them is returned instead of `proposal`.
    pub(super) fn begin(
        &mut self,
        now: Mono,
        retry_after: Duration,
        proposal: GroupConfiguration,
    ) -> (CasId, GroupConfiguration) {
        let proposal = match self.unsettled.first() {
            Some(old) if self.unsettled.len() >= MAX_UNSETTLED => old.clone(),
            _ => proposal,
        };

        self.last_id += 1;
        let id = CasId(self.last_id);
        self.in_flight = Some(Attempt { id, proposal: proposal.clone(), since: now });
        self.next_try = now + retry_after;
        (id, proposal)
    }

    /// Records that the outcome of an attempt is unknown. Returns whether the attempt was in flight.
    pub(super) fn mark_unknown(&mut self, id: CasId) -> bool {
        let Some(attempt) = self.in_flight.take_if(|attempt| attempt.id == id) else {
            return false;
        };
        if !self.unsettled.contains(&attempt.proposal) {
            self.unsettled.push(attempt.proposal);
        }
        true
    }

    /// Records that an attempt failed and can never take effect.
    pub(super) fn forget(&mut self, id: CasId) {
        self.in_flight.take_if(|attempt| attempt.id == id);
    }

    /// Marks the outcome of the attempt in flight as unknown if no response has arrived within `after`. A response that
    /// arrives later only updates the known configuration. Returns whether an attempt has expired.
    pub(super) fn expire(&mut self, now: Mono, after: Duration) -> bool {
        match &self.in_flight {
            Some(attempt) if now.since(attempt.since) >= after => {
                let id = attempt.id;
                self.mark_unknown(id)
            }
            _ => false,
        }
    }

    /// Forgets all attempts, because a newer version is in force. None of them can succeed any more.
    pub(super) fn forget_all(&mut self) {
        self.in_flight = None;
        self.unsettled.clear();
    }
}
