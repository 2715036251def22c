//! The queue of timers, ordered by time. They fire at ticks.
//!
//! A timer is identified by its time and its purpose. Its owner remembers that time, often in a [`Wait`], to clear it.

use crate::contract::{CallId, RequestId};
use crate::outbox::Outbox;
use fulcrum_types::{Fingerprint, Mono, Participant, TransactionId};
use std::collections::BTreeSet;

/// Identifies a transaction in flight. If a client uses an id twice, the fingerprint distinguishes the two
/// transactions. The coordinator runs both and lets the groups reject one, because it cannot know whether either has
/// already committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TransactionKey {
    pub(crate) id: TransactionId,
    pub(crate) fingerprint: Fingerprint,
}

/// The purpose of a timer. A `usize` is the index of a part, or of a candidate in a lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// A request reaches its deadline.
    Deadline(RequestId),
    /// The time to collect votes ends.
    Votes(TransactionKey),
    /// Repeats the call for a vote.
    Vote(TransactionKey, usize),
    /// Repeats the call to the home group.
    Home(TransactionKey),
    /// Stops tracking a transaction. The groups finish the transaction themselves.
    Abandon(TransactionKey),
    /// Sends decisions to a group again.
    Resolve(Participant),
    /// Repeats a read or a validation.
    Read(RequestId, usize),
    /// Repeats a lookup at one group.
    LookUp(RequestId, usize),
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Timers {
    queue: BTreeSet<(Mono, Timer)>,
}

impl Timers {
    pub(crate) fn set(&mut self, at: Mono, timer: Timer) {
        self.queue.insert((at, timer));
    }

    /// Sets a timer that repeats a call, and returns the wait for it.
    pub(crate) fn retry_at(&mut self, at: Mono, timer: Timer) -> Wait {
        self.set(at, timer);
        Wait::Until(at)
    }

    pub(crate) fn count(&self) -> usize {
        self.queue.len()
    }

    pub(crate) fn clear(&mut self, at: Mono, timer: Timer) {
        self.queue.remove(&(at, timer));
    }

    /// Removes and returns the next timer that is due.
    pub(crate) fn pop_due(&mut self, now: Mono) -> Option<Timer> {
        let &(at, timer) = self.queue.first()?;
        if at > now {
            return None;
        }
        self.queue.pop_first();
        Some(timer)
    }

    pub(crate) fn has(&self, at: Mono, timer: Timer) -> bool {
        self.queue.contains(&(at, timer))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Mono, Timer)> + '_ {
        self.queue.iter().copied()
    }
}

/// What one step of a request waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Wait {
    /// Nothing. The step is complete or has not started.
    #[default]
    Nothing,
    /// The response to a call.
    Answer(CallId),
    /// The time at which the call is repeated.
    Until(Mono),
}

impl Wait {
    /// Stops waiting for the call, or clears `timer`, which would repeat it.
    pub(crate) fn cancel(&mut self, timer: Timer, timers: &mut Timers, outbox: &mut Outbox) {
        match std::mem::take(self) {
            Wait::Nothing => {}
            Wait::Answer(call) => {
                outbox.end_call(call);
            }
            Wait::Until(at) => timers.clear(at, timer),
        }
    }
}
