//! Proofs of age. A *proof* is a time on the router's clock: a watch has every write that was acknowledged before it.
//!
//! A poll proves the time at which its replica was up to date, unless the group has intents on selected keys. Their
//! transactions may be acknowledged, but are no changes yet. A transaction commits only after its intents exist, so the
//! last poll that lacked an intent still proves its own time.

use fulcrum_cluster::keyspace::RATE_DRIFT_PPM;
use fulcrum_types::{GroupId, KeyFilter, Mono, Receipt, Version};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// An intent: the hash of a selection that contains its key, and its version.
pub(super) type Intent = (u32, Version);

/// The most that another clock can advance while one advances by `time`.
pub(super) fn at_most(time: Duration) -> Duration {
    time + time / 1_000_000 * RATE_DRIFT_PPM
}

/// The least that another clock can advance while one advances by `time`.
pub(super) fn at_least(time: Duration) -> Duration {
    time - time / 1_000_000 * RATE_DRIFT_PPM
}

/// Returns a time at which the replica of a read was up to date. It counts from the time at which the router `sent` the
/// read, because the response may have waited in any buffer.
pub(super) fn fresh_as_of(sent: Mono, receipt: &Receipt) -> Option<Mono> {
    let responded = sent + at_least(receipt.elapsed);
    let staleness = at_most(receipt.staleness?);
    (responded.since(Mono(0)) >= staleness).then(|| responded - staleness)
}

/// The proofs of a subscription for its members that have read all its pages.
#[derive(Default)]
pub(super) struct SelectionProofs {
    /// The time and the selections of the last poll that reached the end of the log.
    last_poll: Option<(Mono, KeyFilter)>,
    /// The intents in that poll, each with the time of the last poll that lacked it.
    intents: BTreeMap<Intent, Option<Mono>>,
}

impl SelectionProofs {
    /// Records a poll of `selections` that has reached the end of the log.
    pub(super) fn record(&mut self, fresh_as_of: Mono, selections: &KeyFilter, intents: &[Intent]) {
        let lacked_at = |intent: &Intent| self.intents.get(intent).copied().unwrap_or_else(|| self.polled_at(intent.0));
        self.intents = intents.iter().map(|intent| (*intent, lacked_at(intent))).collect();
        self.last_poll = Some((fresh_as_of, selections.clone()));
    }

    /// Returns the proof of the selection with this hash.
    pub(super) fn of(&self, hash: u32) -> Option<Mono> {
        let intents = self.intents.range((hash, Version(0))..=(hash, Version(u64::MAX)));
        intents.map(|(_, lacked_at)| *lacked_at).min().unwrap_or_else(|| self.polled_at(hash))
    }

    /// A poll names no intents of other selections.
    fn polled_at(&self, hash: u32) -> Option<Mono> {
        self.last_poll.as_ref().filter(|(_, selections)| selections.has(hash)).map(|(time, _)| *time)
    }
}

/// What a watch knows about the age of one group.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct GroupAge {
    /// When a replica was last up to date. The watch may lack some of its changes.
    pub(super) fresh_as_of: Option<Mono>,
    /// The proof of the messages that the watch has queued.
    pub(super) proven: Option<Mono>,
}

/// The newest times of each group of a mirror. Other watches save this memory.
#[derive(Default)]
pub(super) struct GroupAges(Mutex<BTreeMap<GroupId, GroupAge>>);

impl GroupAges {
    /// Adds times of a group, and returns its newest ones.
    pub(super) fn advance(&self, group: GroupId, age: GroupAge) -> GroupAge {
        let mut groups = self.0.lock();
        let known = groups.entry(group).or_default();
        known.fresh_as_of = known.fresh_as_of.max(age.fresh_as_of);
        known.proven = known.proven.max(age.proven);
        *known
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_api::wire::v1;
    use fulcrum_types::{Level, Selection, SelectionHash};

    fn hash(prefix: &'static str) -> SelectionHash {
        (&Selection::Prefix(prefix.into())).into()
    }

    #[test]
    fn a_proof_counts_from_the_request_and_subtracts_the_drift() {
        let level = Some(Level::Session.into());
        let wire = v1::Receipt { mode: 1, role: 1, asked: level, achieved: level, ..Default::default() };
        let receipt = Receipt { elapsed: Duration::from_millis(500), ..wire.try_into().unwrap() };
        let stale_by = |ms| Receipt { staleness: Some(Duration::from_millis(ms)), ..receipt.clone() };
        let at = |ms| Mono(0) + Duration::from_millis(ms);

        assert_eq!(fresh_as_of(at(1_000), &stale_by(100)), Some(at(1_000 + 495 - 101)));
        assert_eq!(fresh_as_of(at(1_000), &stale_by(1_500)), None, "that is before the clock's start");
        assert_eq!(fresh_as_of(at(1_000), &receipt), None);
    }

    #[test]
    fn a_selection_stays_at_the_last_poll_that_lacked_its_oldest_intent() {
        let both: KeyFilter = [hash("a"), hash("b")].into_iter().collect();
        let [a, b] = ["a", "b"].map(|prefix| hash(prefix).value());
        let mut proofs = SelectionProofs::default();

        // The transactions overlap, so no poll is free of intents.
        for (time, versions, proven) in [(1, &[][..], 1), (2, &[7], 1), (3, &[7, 8], 1), (4, &[8, 9], 2), (5, &[], 5)] {
            let intents: Vec<_> = versions.iter().map(|version| (a, Version(*version))).collect();
            proofs.record(Mono(time), &both, &intents);
            assert_eq!([proofs.of(a), proofs.of(b)], [Some(Mono(proven)), Some(Mono(time))]);
        }
    }

    #[test]
    fn polls_of_other_selections_prove_nothing() {
        let b = hash("b").value();
        let mut proofs = SelectionProofs::default();
        proofs.record(Mono(1), &[hash("a")].into_iter().collect(), &[]);
        assert_eq!(proofs.of(b), None);

        proofs.record(Mono(2), &[hash("a"), hash("b")].into_iter().collect(), &[(b, Version(7))]);
        assert_eq!(proofs.of(b), None);
    }
}
