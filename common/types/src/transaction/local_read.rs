//! The steps of a transaction that a backup can serve under a read lease.

use super::TransactionOperation;

impl TransactionOperation {
    /// Whether this is a local read. A coordinator sets the flag to allow one, and its client for groups clears the
    /// flag unless it has chosen a near backup. A primary ignores the flag.
    ///
    /// Only reads and validations of keys can be local. A backup knows which keys its unapplied entries change, but not
    /// which ranges or transaction records. Reservations exist only at the primary.
    #[must_use]
    pub fn is_local(&self) -> bool {
        match self {
            Self::Read { is_local, ranges, reservation, .. } => *is_local && ranges.is_empty() && reservation.is_none(),
            Self::Validate { is_local, ranges, .. } => *is_local && ranges.is_empty(),
            _ => false,
        }
    }

    /// Sets the flag of [`Self::is_local`], if the operation has one.
    pub fn set_local(&mut self, local: bool) {
        if let Self::Read { is_local, .. } | Self::Validate { is_local, .. } = self {
            *is_local = local;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{KeyRange, Priority, RangeCheck, RangeQuery, Reservation, SlotSet, TransactionId};
    use std::time::Duration;

    fn read(ranges: Vec<RangeQuery>, reservation: Option<Box<Reservation>>) -> TransactionOperation {
        let keys = vec!["a".into()];
        TransactionOperation::Read { begun_at_ms: 0, seen: None, keys, ranges, reservation, is_local: false }
    }

    fn validation(ranges: Vec<RangeCheck>) -> TransactionOperation {
        TransactionOperation::Validate { begun_at_ms: 0, reads: Vec::new(), ranges, is_local: false }
    }

    #[test]
    fn only_flagged_reads_and_validations_of_unreserved_keys_are_local() {
        let range = RangeQuery::new(KeyRange::default(), SlotSet::default());
        let reservation = Reservation {
            coordinator: 1,
            holder: Priority::default(),
            keys: vec![1],
            spans_groups: false,
            wait: Duration::ZERO,
            lifetime: Duration::ZERO,
        };
        for (mut step, may_be_local) in [
            (read(Vec::new(), None), true),
            (read(vec![range], None), false),
            (read(Vec::new(), Some(Box::new(reservation))), false),
            (validation(Vec::new()), true),
            (validation(vec![RangeCheck::default()]), false),
            (TransactionOperation::LookUp(TransactionId::default()), false),
        ] {
            step.set_local(true);
            assert_eq!(step.is_local(), may_be_local, "{step:?}");
            step.set_local(false);
            assert!(!step.is_local(), "{step:?}");
        }
    }
}
