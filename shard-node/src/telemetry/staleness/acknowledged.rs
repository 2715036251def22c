//! The writes that one replica has answered, and whether a read has missed one of them.

use fulcrum_api::wire::internal::Freshness;
use fulcrum_types::{DataId, Dot, Mono, VersionVector};
use std::collections::VecDeque;
use std::time::Duration;

/// The write of one key.
#[derive(Clone, Copy)]
pub(super) struct AcknowledgedWrite {
    pub(super) key_hash: u32,
    /// The counter of the dot at which the write takes effect.
    pub(super) counter: u64,
    /// For how many entries before that the write was an intent.
    pub(super) intent_entries: u32,
    /// When the router acknowledged the write, on this node's clock.
    pub(super) at: Mono,
}

/// The read of one key. See `StalenessRequest.Read`.
pub(super) struct SampledRead {
    pub(super) key_hash: u32,
    pub(super) began: Mono,
    pub(super) seen: VersionVector,
    pub(super) intents_through: u64,
}

/// The recent writes of the replica's latest actor or epoch.
#[derive(Default)]
pub(super) struct AcknowledgedWrites {
    actor: DataId,
    /// Sorted by counter.
    writes: VecDeque<AcknowledgedWrite>,
    /// Covers the writes that this history lacks.
    unknown: VersionVector,
    /// The latest acknowledgement.
    latest: Mono,
    /// No write was acknowledged longer than this before one with a lower counter. Routers differ in their distance.
    disorder: Duration,
}

impl AcknowledgedWrites {
    pub(super) fn len(&self) -> usize {
        self.writes.len()
    }

    pub(super) fn push(&mut self, actor: DataId, write: AcknowledgedWrite) {
        if actor != self.actor {
            self.forget_oldest(self.writes.len());
            self.actor = actor;
        }
        self.note_time(write.at);
        if self.writes.back().is_none_or(|last| last.counter <= write.counter) {
            return self.writes.push_back(write);
        }

        // Later writes have overtaken this one.
        let place = self.writes.partition_point(|other| other.counter <= write.counter);
        self.writes.insert(place, write);
        self.disorder = self.writes.range(place..).map(|other| write.at.since(other.at)).fold(self.disorder, Ord::max);
    }

    fn note_time(&mut self, at: Mono) {
        if at < self.latest {
            self.disorder = self.disorder.max(self.latest.since(at));
        } else {
            self.latest = at;
        }
    }

    /// Records that the history lacks writes up to `dot`. A read that does not cover it cannot count as current.
    pub(super) fn mark_unknown(&mut self, dot: Dot) {
        self.unknown.observe(dot);
    }

    /// Drops the marks of retired actors and earlier epochs.
    pub(super) fn retire_below(&mut self, actor: DataId) {
        self.unknown.retain(|dot| dot.actor >= actor);
    }

    pub(super) fn forget_oldest(&mut self, count: usize) {
        let Some(last) = self.writes.drain(..count).next_back() else { return };
        self.mark_unknown(Dot { actor: self.actor, counter: last.counter });
        self.writes.shrink_to(2 * self.writes.len());

        self.latest = Mono::default();
        self.disorder = Duration::ZERO;
        for place in 0..self.writes.len() {
            self.note_time(self.writes[place].at);
        }
    }

    /// Looks for a write of the key that the read lacks, and that was acknowledged before the read began. Gives up
    /// after `comparisons` writes.
    pub(super) fn judge(&self, read: &SampledRead, comparisons: usize) -> Freshness {
        let seen = read.seen.get(self.actor);
        let first = self.writes.partition_point(|write| write.counter <= seen);
        let end = read.began + self.disorder;
        let mut candidates = self.writes.range(first..).take_while(|write| write.at < end);

        let is_missed = |write: &AcknowledgedWrite| {
            write.key_hash == read.key_hash
                && write.at < read.began
                && write.counter.saturating_sub(write.intent_entries.into()) > read.intents_through.min(seen)
        };
        if candidates.by_ref().take(comparisons).any(is_missed) {
            Freshness::Stale
        } else if candidates.next().is_none() && read.seen.covers_all(&self.unknown) {
            Freshness::Current
        } else {
            Freshness::Unspecified
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Freshness::{Current, Stale, Unspecified};
    use fulcrum_api::wire::staleness::log_through;
    use fulcrum_types::LogPosition;

    /// Takes the key, the index and the time of each write.
    fn history(writes: &[(u32, u64, u64)]) -> AcknowledgedWrites {
        let mut history = AcknowledgedWrites::default();
        for &(key_hash, counter, at) in writes {
            history.push(DataId(1), AcknowledgedWrite { key_hash, counter, intent_entries: 0, at: Mono(at) });
        }
        history
    }

    fn read(key_hash: u32, index: u64, began: u64) -> SampledRead {
        SampledRead { key_hash, began: Mono(began), seen: log_through(LogPosition::new(1, index)), intents_through: 0 }
    }

    #[test]
    fn a_read_is_stale_only_if_it_lacks_an_earlier_write_of_its_key() {
        let history = history(&[(7, 5, 100)]);
        let reads = [read(7, 4, 101), read(7, 4, 100), read(7, 5, 101), read(8, 4, 101)];
        assert_eq!(reads.map(|read| history.judge(&read, 9)), [Stale, Current, Current, Current]);
    }

    #[test]
    fn a_write_is_found_behind_one_that_was_acknowledged_later() {
        for writes in [[(1, 4, 90), (1, 5, 140), (7, 6, 100)], [(1, 4, 90), (7, 6, 100), (1, 5, 140)]] {
            let mut history = history(&writes);
            assert_eq!(history.judge(&read(7, 4, 101), 9), Stale);
            history.forget_oldest(1);
            assert_eq!(history.judge(&read(7, 4, 101), 9), Stale);
        }
    }

    #[test]
    fn a_read_beyond_the_history_or_the_comparisons_is_never_current() {
        let mut history = history(&[(7, 5, 10), (8, 6, 20), (9, 7, 30)]);
        assert_eq!(history.judge(&read(9, 4, 99), 2), Unspecified);

        history.forget_oldest(1);
        let reads = [read(7, 4, 99), read(8, 4, 99), read(7, 5, 99)];
        assert_eq!(reads.map(|read| history.judge(&read, 9)), [Unspecified, Stale, Current]);
    }

    #[test]
    fn a_read_that_follows_intents_sees_a_transaction_from_its_prepare() {
        let mut history = history(&[]);
        history.push(DataId(1), AcknowledgedWrite { key_hash: 7, counter: 9, intent_entries: 3, at: Mono(10) });
        let judge = |index, intents_through| history.judge(&SampledRead { intents_through, ..read(7, index, 99) }, 9);
        assert_eq!([judge(6, u64::MAX), judge(5, u64::MAX), judge(8, 5)], [Current, Stale, Stale]);
    }
}
