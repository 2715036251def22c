//! Gives a request of a light lane **precedence**: the windows of other lanes stay closed until it completes.
//!
//! A write passes through about ten threads. At each of them, it would compete with the newest work of the floods. With
//! precedence, it waits only for the work that was in flight before it. That work keeps the machine busy meanwhile, so
//! the floods lose little of their rate.
//!
//! One request at a time has precedence, for at most 20 ms. A process spends at most a quarter of its time that way, and
//! at most 80 ms in a row. A light lane that is slow by itself, or never idle, therefore cannot stop a flood.

use super::{LaneId, Ticket};
use fulcrum_types::Mono;
use std::time::Duration;

const PRECEDENCE_MAX: Duration = Duration::from_millis(20);
/// A request gets no precedence if its usual latency is higher. It spends its time on a link or at a disk.
const USUAL_MAX: Duration = Duration::from_millis(10);
/// The budget is a token bucket. It needs this many ms to refill 1 ms of precedence.
const REFILL_FACTOR: u32 = 4;
/// The bucket counts as empty while it needs longer than this to become full.
const REFILL_MAX: Duration = Duration::from_millis(200);

/// Whether a request with this usual latency can get precedence.
pub(super) fn may_have_precedence(usual: Duration) -> bool {
    usual <= USUAL_MAX
}

/// The request that has precedence, and the budget for further ones.
#[derive(Default)]
pub(super) struct Precedence {
    /// The lane of the request, and its arrival.
    request: Option<(LaneId, Mono)>,
    /// When the budget is full again.
    refilled_at: Mono,
}

impl Precedence {
    /// When the windows may open, unless the request completes earlier.
    pub(super) fn ends_at(&self) -> Mono {
        self.request.map_or(Mono(0), |(_, arrived)| arrived + PRECEDENCE_MAX)
    }

    /// Gives precedence to a request that has just arrived, unless another one has it or the budget is spent.
    pub(super) fn offer(&mut self, ticket: &Ticket, usual: Duration) {
        let now = ticket.arrived;
        if now < self.ends_at() || !may_have_precedence(usual) {
            return;
        }

        self.end(now);
        if self.refilled_at <= now + REFILL_MAX {
            self.request = Some((ticket.lane_id(), now));
        }
    }

    /// Ends the precedence, if this request has it.
    pub(super) fn complete(&mut self, now: Mono, ticket: &Ticket) {
        if self.request == Some((ticket.lane_id(), ticket.arrived)) {
            self.end(now);
        }
    }

    fn end(&mut self, now: Mono) {
        let Some((_, began)) = self.request.take() else { return };
        let spent = now.since(began).min(PRECEDENCE_MAX);
        self.refilled_at = self.refilled_at.max(began) + REFILL_FACTOR * spent;
    }
}
