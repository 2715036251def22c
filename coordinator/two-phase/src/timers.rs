//! The queue of timers, ordered by time. They fire at ticks.
//!
//! A timer is identified by its time and its purpose. Its owner remembers that time, often in a [`Wait`], to clear it.

use crate::contract::{CallId, RequestId, TransactionKey};
use fulcrum_types::{Mono, Participant};
use std::collections::BTreeSet;

/// The purpose of a timer. A `usize` is the index of a part, or of a candidate in a lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// A request reaches its deadline.
    Deadline(RequestId),
    /// The time to collect votes ends.
    Votes(TransactionKey),
    /// Repeats the call for a vote.
    Vote(TransactionKey, usize),
    /// Repeats the call that closes a participant.
    Close(TransactionKey, Participant),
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
