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
