//! How a coordinator asks a primary for its turn on contended keys.

use super::{Priority, TransactionOperation};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The keys that a coordinator has reserved for a transaction. Its read waits at the primary while another coordinator
/// has one of them. Reservations only avoid conflicts, so a primary may forget them at any time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservation {
    /// A random number that identifies the coordinator.
    pub coordinator: u64,
    /// The transaction.
    pub holder: Priority,
    /// Hashes of its reserved keys in this group.
    pub keys: Vec<u64>,
    /// Whether it has also reserved further keys, usually of other groups. It could then wait in a cycle.
    pub spans_groups: bool,
    /// The longest wait of the read.
    pub wait: Duration,
    /// The reservation expires unless the commit arrives within this time after the read.
    pub lifetime: Duration,
}

impl Reservation {
    /// The longest lifetime. The reservation of a dead client thus ends within 1 s.
    pub const LIFETIME_MAX: Duration = Duration::from_millis(900);
}

impl TransactionOperation {
    /// Returns how long the primary may delay this step for the transactions of other coordinators.
    #[must_use]
    pub fn reservation_wait(&self) -> Duration {
        match self {
            Self::Read { reservation: Some(reservation), .. } => reservation.wait,
            _ => Duration::ZERO,
        }
    }
}
