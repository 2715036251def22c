//! Chooses the moment of a whole read, or of a client's snapshot. A pure state machine.
//!
//! **Guarantee.** A result of one part is a round that [`WholeRead`](fulcrum_types::WholeRead) has accepted, or comes
//! from a snapshot. A result of several parts always comes from a snapshot.
//!
//! **Protocol.** Each means costs more than the one before, and follows only if that has failed:
//!
//! | means | cost | fails if |
//! | --- | --- | --- |
//! | a round of reads | nothing | a transaction races with it, or the result has several parts |
//! | a round of pins | one log entry per group | a transaction races with it, or the groups have many pins |
//! | a [cut](crate::cut) | a pause of transactions | a group is silent, or its disk is full |
//!
//! A cut can take seconds, so the search goes on with the cheaper means while it waits.
//!
//! **Out of scope.** The caller sends the requests, and learns the positions in their responses.

use fulcrum_types::{Mono, Wholeness};
use std::time::Duration;

/// A result of one part asks for a cut after this many rounds of reads.
const READ_ROUNDS: u32 = 4;
/// While the search waits for the cut, it makes a further round after this time.
const ROUND_EVERY: Duration = Duration::from_millis(100);
/// After a group has had too many pins, only a cut is tried for this time.
const CROWDED_FOR: Duration = Duration::from_secs(1);
/// Longest wait for a cut, before a read makes do with pins that survive no failover.
const CUT_WAIT_MAX: Duration = Duration::from_secs(5);

/// What the search is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MomentGoal {
    /// A batch, a scan or a count.
    Read,
    /// A client's snapshot. It has no keys to read yet, so it begins with the pins.
    Snapshot,
}

/// Which replicas can pin without a pause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pinning {
    /// All, through the log.
    Replicated,
    /// Only the primaries, because cluster version 3 is not active.
    AtPrimaries,
}

/// The result of the last [`MomentEffect`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MomentInput {
    /// A round has read the result, or has given up.
    Read(Wholeness),
    /// A round has read only the first of several parts.
    ReadPart(Wholeness),
    /// All groups have pinned their state.
    Pinned(Wholeness),
    /// A group has too many pins.
    Crowded,
    /// A group has not pinned its state, or has split.
    NotPinned,
    /// The cut is made.
    Cut,
    /// The cut has failed, or is still pending.
    NoCut,
    /// The first part has come from the snapshot.
    SnapshotRead,
    /// The replicas have already lost the snapshot.
    SnapshotLost,
}

/// What the caller does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MomentEffect {
    /// Read each group, with the positions that are known now.
    Read,
    /// Pin each group for a new reader, with the positions that are known now.
    Pin {
        /// The time limit.
        until: Mono,
    },
    /// Ask for a cut, unless one is pending, and wait for it.
    AwaitCut {
        /// The time limit.
        until: Mono,
    },
    /// Read the first part from the pins or the cut.
    ReadSnapshot,
    /// Return the last result.
    Finish(Moment),
    /// The time is over. Return the last round at a weaker level if the client accepts one, or else fail.
    GiveUp,
}

/// The moment that a result shows. `repeats` counts the rounds that were dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// None, because a group has served a weaker level.
    None,
    /// The begin of the last round.
    Round {
        /// See [`Moment`].
        repeats: u32,
    },
    /// A snapshot.
    Snapshot {
        /// See [`Moment`].
        repeats: u32,
        /// Whether it has paused transactions.
        has_paused: bool,
    },
}

/// The search for a moment.
#[derive(Clone, Debug)]
pub struct MomentSearch {
    goal: MomentGoal,
    until: Mono,
    /// No round of pins begins before this time.
    pins_from: Mono,
    /// The rounds of reads and pins that were dropped.
    repeats: u32,
    has_paused: bool,
}

impl MomentSearch {
    /// Begins a search that gives up at `until`.
    #[must_use]
    pub fn begin(now: Mono, goal: MomentGoal, pinning: Pinning, until: Mono) -> (Self, MomentEffect) {
        let pins_from = match (pinning, goal) {
            (Pinning::Replicated, _) => now,
            (Pinning::AtPrimaries, MomentGoal::Read) => now + CUT_WAIT_MAX.min(until.since(now) / 2),
            // A client's snapshot must survive a failover.
            (Pinning::AtPrimaries, MomentGoal::Snapshot) => until,
        };
        let search = Self { goal, until, pins_from, repeats: 0, has_paused: false };
        let first = search.first_means(now);
        (search, first)
    }

    /// Takes the result of the last effect, and returns the next one.
    pub fn step(&mut self, now: Mono, input: MomentInput) -> MomentEffect {
        use MomentInput::{Crowded, Cut, NoCut, NotPinned, Pinned, Read, ReadPart, SnapshotLost, SnapshotRead};
        let repeats = self.repeats;
        match input {
            Read(Wholeness::Whole) => MomentEffect::Finish(Moment::Round { repeats }),
            Read(Wholeness::Lowered) | ReadPart(Wholeness::Lowered) => MomentEffect::Finish(Moment::None),
            SnapshotRead => MomentEffect::Finish(Moment::Snapshot { repeats, has_paused: self.has_paused }),
            Pinned(Wholeness::Whole) | Cut => {
                self.has_paused = input == Cut;
                MomentEffect::ReadSnapshot
            }
            // The attempt has replaced the last round, which giving up would return.
            SnapshotLost => self.first_means(now),
            _ if now >= self.until => MomentEffect::GiveUp,

            Read(_) => {
                self.repeats += 1;
                if self.repeats < READ_ROUNDS { MomentEffect::Read } else { self.await_cut(now) }
            }
            ReadPart(_) => {
                self.repeats += 1;
                self.pin_or_cut(now)
            }
            Pinned(wholeness) => {
                self.repeats += 1;
                // Only the first round can lose because of old positions. A later one shows a busy keyspace.
                let may_repeat = wholeness == Wholeness::Raced && repeats == 0;
                if may_repeat { self.pin_or_cut(now) } else { self.await_cut(now) }
            }
            Crowded => {
                self.pins_from = now + CROWDED_FOR;
                self.await_cut(now)
            }
            NotPinned => self.await_cut(now),
            NoCut => self.first_means(now),
        }
    }

    fn first_means(&self, now: Mono) -> MomentEffect {
        match self.goal {
            MomentGoal::Read => MomentEffect::Read,
            MomentGoal::Snapshot => self.pin_or_cut(now),
        }
    }

    fn pin_or_cut(&self, now: Mono) -> MomentEffect {
        if now < self.pins_from {
            return self.await_cut(now);
        }
        match self.goal {
            // A silent group must leave time for a round without it.
            MomentGoal::Read => MomentEffect::Pin { until: now + self.until.since(now) / 2 },
            // A client's snapshot needs every group, and a slow one would only be slow again.
            MomentGoal::Snapshot => MomentEffect::Pin { until: self.until },
        }
    }

    fn await_cut(&self, now: Mono) -> MomentEffect {
        MomentEffect::AwaitCut { until: self.until.min(now + ROUND_EVERY) }
    }
}
