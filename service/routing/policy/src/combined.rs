//! Decides when a request that combines several operations or groups falls back to its parts.

use fulcrum_types::RequestError;

/// Returns whether a coalesced request must be split after this error, because the error may concern only one
/// operation. The caller must then send each operation separately.
#[must_use]
pub fn requires_split(error: &RequestError) -> bool {
    matches!(
        error,
        RequestError::Invalid { .. }
            | RequestError::WrongGroup { .. }
            | RequestError::SlotMoving
            | RequestError::Locked { .. }
            | RequestError::HistoryLost { .. }
            | RequestError::DiskFull { .. }
            | RequestError::QuotaExceeded { .. }
    )
}

/// Whether the error of a node scan ends the client's scan. After other errors, each group is read alone.
#[must_use]
pub fn ends_scan(error: &RequestError) -> bool {
    matches!(error, RequestError::Overloaded | RequestError::ReceiptViolated { .. })
}
