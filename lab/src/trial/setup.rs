//! The writes of the tests' set-up, which no read of the program may miss.
//!
//! The set-up has a client and thus a session of its own. A read at `session` could otherwise miss a write that the
//! program's own client would have sent outside a trial.

use crate::mutex::lock;
use fulcrum_api::wire::v1;
use std::collections::HashMap;
use std::sync::Mutex;
use tokio::time::Instant;

/// The last write of the set-up in each group.
#[derive(Default)]
pub(super) struct SetupWrites(Mutex<HashMap<u64, SetupWrite>>);

#[derive(Clone, Copy)]
pub(super) struct SetupWrite {
    pub(super) index: u64,
    /// The time of its response. A `leaderless` group has no indices.
    pub(super) at: Instant,
}

impl SetupWrites {
    pub(super) fn record(&self, receipt: &v1::Receipt) {
        let mut groups = lock(&self.0);
        let index = groups.get(&receipt.group).map_or(0, |last| last.index).max(receipt.index);
        groups.insert(receipt.group, SetupWrite { index, at: Instant::now() });
    }

    pub(super) fn last(&self, group: u64) -> Option<SetupWrite> {
        lock(&self.0).get(&group).copied()
    }
}
