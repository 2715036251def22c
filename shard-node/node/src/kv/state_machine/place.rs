//! The location of a state in the store. The key of each record consists of the group, the generation, the kind of the
//! record, and a suffix that depends on the kind.

use bytes::Bytes;
use fulcrum_storage::{Generation, StateKind, StatePrefix, state_key, state_prefix, state_range};
use fulcrum_types::GroupId;

/// Group and generation of a state's records.
#[derive(Clone, Copy)]
pub(crate) struct Place {
    pub(super) group: GroupId,
    pub(super) generation: Generation,
}

impl Place {
    pub(super) fn prefix(self, kind: StateKind) -> StatePrefix {
        state_prefix(self.group, self.generation, kind)
    }

    pub(super) fn key(self, kind: StateKind, suffix: &[u8]) -> Bytes {
        state_key(self.group, self.generation, kind, suffix)
    }

    /// Returns the first key after all records of a kind.
    pub(super) fn end(self, kind: StateKind) -> Bytes {
        let (_, end) = state_range(self.group, self.generation, kind);
        end
    }
}
