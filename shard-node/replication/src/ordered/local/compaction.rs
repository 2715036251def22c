//! Removes applied entries from memory and from the disk. The current role decides which entries the peers still need.
//!
//! The log keeps the entries that lagging peers need, up to a size limit. When the node lacks memory, the replica
//! evicts them. A peer then catches up from the disk, so the memory of a rebuild depends on neither its duration nor
//! the load.
//!
//! Backups keep the same entries as their primary, and a restart keeps them too. Any later primary can thus send them.

use super::LocalState;
use crate::contract::{Effect, LogChange};
use fulcrum_types::Index;

impl LocalState {
    /// Takes new size limits for the log. See [`crate::Input::Retain`].
    pub(crate) fn set_retention(&mut self, retain_bytes: usize, catch_up_bytes: usize) {
        self.options.retain_bytes = retain_bytes;
        self.options.catch_up_bytes = catch_up_bytes;
    }

    /// Whether the log would shrink if no peer needed its entries.
    pub(crate) fn has_surplus_entries(&self) -> bool {
        self.is_log_long() || self.log.evicted_after().is_some()
    }

    /// Whether the log exceeds its size by a quarter. The margin lets one compaction remove many entries.
    fn is_log_long(&self) -> bool {
        self.log.bytes() > self.options.retain_bytes + self.options.retain_bytes / 4
    }

    /// Removes entries up to `evictable` from memory, and those up to `unneeded` also from the disk.
    pub(crate) fn shorten_log(&mut self, evictable: Index, unneeded: Index, effects: &mut Vec<Effect>) {
        let kept_before = self.log.evicted_after();
        let compaction = self.evict_entries(evictable);
        self.log.release(unneeded);
        if self.log.evicted_after() != kept_before {
            effects.push(Effect::KeepEntries { after: self.log.evicted_after() });
        }

        // After the compaction, only the hard state tells the epochs of the removed entries.
        let Some(compaction) = compaction else { return };
        self.persist_new_epochs(effects);
        self.write(compaction, effects);
    }

    /// Shortens a long log in memory, at most up to `evictable`. Returns the matching change of the disk.
    fn evict_entries(&mut self, evictable: Index) -> Option<LogChange> {
        if !self.is_log_long() {
            return None;
        }

        let limit = evictable.min(self.applied).min(self.disk.persisted());
        let through = self.log.compaction_point(self.options.retain_bytes, limit)?;
        let time = self.log.evict(through);
        Some(LogChange::Compact { through, time })
    }
}
