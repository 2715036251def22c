//! The queue of timers, ordered by time. They fire at ticks.

use crate::contract::RequestId;
use fulcrum_types::{Fingerprint, Mono, Participant, TransactionId};
use std::collections::BTreeSet;

/// Identifies a transaction in flight. If a client uses an id twice, the fingerprint distinguishes the two
/// transactions. The coordinator runs both and lets the groups reject one, because it cannot know whether either has
/// already committed.
pub(crate) type Key = (TransactionId, Fingerprint);

/// The purpose of a timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// A request reaches its deadline.
    Deadline(RequestId),
    /// The time to collect votes ends.
    Votes(Key),
    /// Repeats the call for a vote.
    Vote(Key, usize),
    /// Repeats the call to the home group.
    Home(Key),
    /// Stops tracking a transaction. The groups finish the transaction themselves.
    Leave(Key),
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

    pub(crate) fn clear(&mut self, at: Mono, timer: Timer) {
        self.queue.remove(&(at, timer));
    }

    /// Removes and returns the next timer that is due.
    pub(crate) fn due(&mut self, now: Mono) -> Option<Timer> {
        let first = self.queue.first().copied().filter(|(at, _)| *at <= now)?;
        self.queue.remove(&first);
        Some(first.1)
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
    Answer(crate::contract::CallId),
    /// The time at which the call is repeated.
    Until(Mono),
}
