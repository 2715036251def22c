//! The core's work in flight.

use std::time::Duration;

/// Counts of work in flight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// Transactions that collect votes.
    pub preparing: usize,
    /// Transactions that wait for the home group's last vote, or close their missing votes.
    pub deciding: usize,
    /// Decided transactions that participants are still resolving.
    pub resolving: usize,
    /// Reads and lookups.
    pub reading: usize,
    /// Age of the oldest undecided transaction, since the client's request.
    pub oldest_undecided: Duration,
}
