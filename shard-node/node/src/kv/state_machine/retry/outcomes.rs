//! The outcomes of one request, as the retry table stores them.

use fulcrum_types::{Slot, WriteFingerprint, WriteOutcome};
use serde::{Deserialize, Serialize};

/// What the table stores of an applied request.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RequestOutcomes {
    pub(super) fingerprint: WriteFingerprint,
    /// The outcomes of the request's writes, in order, each with the slot of its key.
    pub(super) writes: Vec<(Slot, WriteOutcome)>,
}

impl RequestOutcomes {
    pub(super) fn has_slot(&self, slot: Slot) -> bool {
        self.writes.iter().any(|(written, _)| *written == slot)
    }

    /// The outcomes in some slots. After a split, the record can include slots of the other half.
    pub(crate) fn in_slots(self, is_wanted: impl Fn(&Slot) -> bool) -> Vec<WriteOutcome> {
        self.writes.into_iter().filter(|(slot, _)| is_wanted(slot)).map(|(_, outcome)| outcome).collect()
    }
}
