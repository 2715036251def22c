//! Invariants of the state that all roles share.
//!
//! The assertions take constant time, and run after every step in all builds. No message can break them, however
//! wrong it is. The other checks also assume correct peers, so only tests and debug builds run them.

use super::LocalState;
use crate::contract::{BrokenInvariant, HardState, ensure};

impl LocalState {
    /// Panics unless the indexes and epochs are in order. A replica that continued could apply the wrong entries.
    pub(crate) fn assert_invariants(&self) {
        let Self { applied, commit, .. } = *self;
        let group = self.options.group;
        let compacted = self.log.compacted().index;
        let persisted = self.disk.persisted();
        let last = self.log.last().index;

        assert!(compacted <= applied, "group {group}: compacted index {compacted} exceeds applied index {applied}");
        assert!(applied <= commit, "group {group}: applied index {applied} exceeds commit index {commit}");
        assert!(commit <= last, "group {group}: commit index {commit} exceeds last index {last}");
        assert!(persisted <= last, "group {group}: persisted index {persisted} exceeds last index {last}");
        assert!(self.log.is_contiguous(), "group {group}: the log has a gap between {compacted} and {last}");
        assert!(
            self.hard.configuration.epoch <= self.hard.epoch,
            "group {group}: the configuration is newer than the accepted epoch"
        );
    }

    /// Checks the epochs of the log, and that neither they nor `led` exceed the accepted epoch.
    pub(crate) fn check_invariants(&self) -> Result<(), BrokenInvariant> {
        self.log.check_epochs()?;

        let HardState { epoch, led, .. } = self.hard;
        let last = self.log.last();
        ensure!(
            last.epoch <= epoch && led <= epoch,
            "epoch {epoch} is older than the last log entry ({last}) or the last led epoch ({led})"
        );
        Ok(())
    }
}
