//! The wait of a read whose data some replicas have removed.

use fulcrum_types::{CutOperation, Operation};

/// How long a read waits for silent replicas if the others have removed its data. A silent one may still have it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaWait {
    pub(crate) pauses: u32,
}

impl ReplicaWait {
    /// Data counts as removed only if every replica says so.
    pub const UNTIL_DEADLINE: Self = Self { pauses: u32::MAX };
    /// These pauses last up to 4 s.
    const FOR_PIN: Self = Self { pauses: 44 };
    pub(crate) const NONE: Self = Self { pauses: 0 };

    /// Returns the default for an operation. Only the read of a cut waits.
    #[must_use]
    pub fn of(operation: &Operation) -> Self {
        if matches!(operation, Operation::Cut(CutOperation::Read(_))) { Self::FOR_PIN } else { Self::NONE }
    }
}
