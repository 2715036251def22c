//! Finds the replica that must report the writes that a failover lost.
//!
//! In an `async` keyspace, the replica that wins the election for an epoch opens a loss certificate. The primary of the
//! previous epoch must then report the lost writes, because that primary knows every write that it acknowledged.
//!
//! An epoch is **empty** if no write was acknowledged in it, because its election winner never served as primary or
//! never had a lease. The duty to report then passes to the primary of the epoch before the empty one. An epoch counts
//! as empty if a replica reports it as empty, or if its winner reports that it never served. Each winner learns the
//! previous epoch's winner from the configuration that the election replaced.
//!
//! A loss report lists the entries of a former primary that are missing from the history of a later epoch. If that
//! later epoch is empty, another failover can discard entries of its history too. A report against an empty epoch can
//! therefore miss entries that a subsequent failover lost.
//!
//! For example, A is the primary of epoch 1. B wins epoch 2, but crashes before it serves. C wins epoch 3. Epoch 2 is
//! empty, so the certificate of epoch 3 needs a report of A. A report against epoch 2 is not enough.

use crate::configuration::Member;
use crate::ids::Epoch;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// The combined reports of all replicas of a group about the group's epochs.
#[derive(Clone, Debug, Default)]
pub struct LossReports {
    /// The epochs that a replica has reported as empty.
    empty: BTreeSet<Epoch>,
    /// The winner of each election.
    won: BTreeMap<Epoch, Member>,
    /// Members, and the epochs in which they never served as primary.
    never_led: Vec<(Member, RangeInclusive<Epoch>)>,
    /// Maps each epoch whose primary has reported its lost writes to the newest epoch that it reported against. A
    /// report against an epoch lists the primary's entries that are missing from that epoch's history.
    reported: BTreeMap<Epoch, Epoch>,
}

impl LossReports {
    /// Records that the epoch is empty: its primary acknowledged no write.
    pub fn empty(&mut self, epoch: Epoch) {
        self.empty.insert(epoch);
    }

    /// Records that replica `by` won the election for `epoch`. The winner of the next epoch learns this fact from the
    /// configuration that it replaces.
    pub fn won(&mut self, epoch: Epoch, by: Member) {
        self.won.insert(epoch, by);
    }

    /// Records that `member` never served as primary in the epochs `first` through `last`.
    pub fn never_led(&mut self, member: Member, first: Epoch, last: Epoch) {
        self.never_led.push((member, first..=last));
    }

    /// Records that the primary of `epoch` has reported which of its entries are missing from the history of epoch
    /// `against`.
    pub fn reported(&mut self, epoch: Epoch, against: Epoch) {
        let known = self.reported.entry(epoch).or_insert(against);
        *known = against.max(*known);
    }

    /// Whether former primaries have already reported every entry of `epoch` that is missing from the history of epoch
    /// `new`. If so, reports by other replicas add nothing.
    #[must_use]
    pub fn covers(&self, epoch: Epoch, new: Epoch) -> bool {
        let by_own_primary = self.reported.get(&epoch).is_some_and(|against| *against >= new);
        if by_own_primary {
            return true;
        }

        // The report of a later primary before `new` also counts.
        epoch < new && self.reported.range(epoch..new).any(|(_, against)| *against >= new)
    }

    /// Returns the epoch whose primary must report its lost writes for the loss certificate of epoch `new`. Returns
    /// epoch 0 if no earlier epoch acknowledged a write.
    #[must_use]
    pub fn due(&self, new: Epoch) -> Epoch {
        let mut epoch = new.prev();
        while epoch > Epoch::ZERO && !self.reported.contains_key(&epoch) && self.is_empty_epoch(epoch) {
            epoch = epoch.prev();
        }
        epoch
    }

    /// Whether the reports identify every entry that the failover to epoch `new` lost.
    #[must_use]
    pub fn extent_known(&self, new: Epoch) -> bool {
        let due = self.due(new);
        let nothing_was_acknowledged = due == Epoch::ZERO;
        if nothing_was_acknowledged {
            return true;
        }

        // If empty epochs lie in between, a report against one of them can miss entries.
        let Some(&against) = self.reported.get(&due) else { return false };
        due == new.prev() || against >= new
    }

    fn is_empty_epoch(&self, epoch: Epoch) -> bool {
        if self.empty.contains(&epoch) {
            return true;
        }
        let Some(winner) = self.won.get(&epoch) else { return false };
        self.never_led.iter().any(|(member, epochs)| member == winner && epochs.contains(&epoch))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{DataId, NodeId};

    fn member(node: u64, data: u64) -> Member {
        Member { node: NodeId(node), data: DataId(data) }
    }

    #[test]
    fn the_primary_of_the_previous_epoch_must_report() {
        let mut reports = LossReports::default();
        reports.reported(Epoch(1), Epoch(2));
        assert_eq!(reports.due(Epoch(3)), Epoch(2));
        assert!(!reports.extent_known(Epoch(3)));
        assert!(reports.extent_known(Epoch(2)));
    }

    #[test]
    fn empty_epochs_are_skipped() {
        let mut reports = LossReports::default();
        reports.empty(Epoch(2));
        reports.empty(Epoch(3));
        assert_eq!(reports.due(Epoch(4)), Epoch(1));
        assert!(!reports.extent_known(Epoch(4)));
        reports.reported(Epoch(1), Epoch(4));
        assert!(reports.extent_known(Epoch(4)));
        reports.empty(Epoch(1));
        reports.reported(Epoch(3), Epoch(4));
        assert_eq!(reports.due(Epoch(4)), Epoch(3), "a report of the epoch's own primary comes first");
        assert_eq!(reports.due(Epoch(2)), Epoch(1));
    }

    #[test]
    fn a_report_against_an_empty_epoch_does_not_cover_the_next() {
        let mut reports = LossReports::default();
        reports.reported(Epoch(1), Epoch(2));
        reports.empty(Epoch(2));
        assert!(reports.extent_known(Epoch(2)));
        assert!(!reports.extent_known(Epoch(3)), "the report does not cover epoch 2");
        reports.reported(Epoch(1), Epoch(3));
        reports.reported(Epoch(1), Epoch(2));
        assert!(reports.extent_known(Epoch(3)));
    }

    #[test]
    fn reports_of_former_primaries_cover_earlier_epochs() {
        let mut reports = LossReports::default();
        reports.reported(Epoch(1), Epoch(2));
        assert!(reports.covers(Epoch(1), Epoch(2)));
        assert!(!reports.covers(Epoch(1), Epoch(3)));
        reports.reported(Epoch(2), Epoch(3));
        assert!(reports.covers(Epoch(1), Epoch(3)));
    }

    #[test]
    fn without_acknowledged_writes_nothing_is_lost() {
        let mut reports = LossReports::default();
        reports.empty(Epoch(1));
        assert_eq!(reports.due(Epoch(2)), Epoch::ZERO);
        assert!(reports.extent_known(Epoch(2)));
    }

    #[test]
    fn only_the_winner_of_an_epoch_can_report_that_it_never_led() {
        let mut reports = LossReports::default();
        reports.reported(Epoch(1), Epoch(4));
        reports.never_led(member(3, 3), Epoch(2), Epoch(4));
        reports.never_led(member(2, 9), Epoch(2), Epoch(4));
        assert!(!reports.extent_known(Epoch(3)), "the winner of epoch 2 is unknown");
        reports.won(Epoch(2), member(2, 2));
        assert!(!reports.extent_known(Epoch(3)), "the winner had other data on the same node");
        reports.never_led(member(2, 2), Epoch(2), Epoch(2));
        assert!(reports.extent_known(Epoch(3)));
    }
}
