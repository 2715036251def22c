//! The location of a state in the store.

use bytes::Bytes;
use fulcrum_storage::{Generation, StateKind, StatePrefix, state_key, state_prefix};
use fulcrum_types::GroupId;

/// Group and generation of a state's records.
#[derive(Clone, Copy)]
pub(super) struct Place {
    pub(super) group: GroupId,
    pub(super) generation: Generation,
}

impl Place {
    pub(super) fn prefix(self, kind: StateKind) -> StatePrefix {
        state_prefix(self.group, self.generation, kind)
    }

    pub(super) fn key(self, kind: StateKind, own: &[u8]) -> Bytes {
        state_key(self.group, self.generation, kind, own)
    }
}
