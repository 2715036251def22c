//! The list of changes to the retry table and to transaction records, while a group is the source of a move.
//!
//! The list is ordered by log index, so a pass over the changes reads only what is new. It follows the last slot in the
//! `Touched` index, and the purge deletes both.

use super::ownership::Task;
use crate::kv::state_machine::StateMachine;
use crate::storage::{Space, StateKind, Store, state_key};
use bytes::Bytes;
use fulcrum_cluster::record::transaction::{get_id, put_id};
use fulcrum_cluster::record::{Decoder, Malformed, encode_with, put_varint};
use fulcrum_types::{ClientId, Index, Slot, TransactionId};

/// The first bytes of the list's keys. No slot has this number.
const LIST: [u8; 2] = [u8::MAX; 2];

/// The smallest budget of a step that reads or deletes the list. Writes add entries at their own pace, and smaller steps
/// would not overtake them.
pub(super) const LIST_BUDGET_MIN: usize = 8 * 1024;

/// A record that a move must copy.
#[derive(Clone, Copy)]
pub(in crate::kv::state_machine) enum Listed {
    /// The outcomes of the request with this sequence number.
    Outcome(ClientId, u64),
    /// The low-water mark of a client.
    Mark(ClientId),
    /// The group's own record of a transaction.
    Transaction(TransactionId),
    /// A marker that the group has imported in an earlier move.
    ImportedMarker(TransactionId),
}

/// Returns where the changes of the entry at `index` begin in the `Touched` index.
pub(super) fn list_start(index: Index) -> Vec<u8> {
    [&LIST[..], &index.0.to_be_bytes()].concat()
}

impl Listed {
    fn encode(self) -> Bytes {
        encode_with(|buffer| match self {
            Listed::Outcome(client, sequence) => {
                [0, client.0, sequence].into_iter().for_each(|n| put_varint(buffer, n))
            }
            Listed::Mark(client) => [1, client.0].into_iter().for_each(|n| put_varint(buffer, n)),
            Listed::Transaction(id) | Listed::ImportedMarker(id) => {
                put_varint(buffer, 2 + u64::from(matches!(self, Listed::ImportedMarker(_))));
                put_id(buffer, id);
            }
        })
    }

    /// Decodes a key of the list, without the prefix of state keys.
    pub(super) fn get(decoder: &mut Decoder) -> Result<Self, Malformed> {
        let _list_and_index = (decoder.u8()?, decoder.u8()?, decoder.u64()?);
        Ok(match decoder.u8()? {
            0 => Listed::Outcome(ClientId(decoder.varint()?), decoder.varint()?),
            1 => Listed::Mark(ClientId(decoder.varint()?)),
            2 => Listed::Transaction(get_id(decoder)?),
            3 => Listed::ImportedMarker(get_id(decoder)?),
            other => return Err(Malformed::Tag(other)),
        })
    }
}

impl StateMachine {
    /// Whether `slot` is moving away from this group.
    pub(in crate::kv::state_machine) fn is_leaving(&self, slot: Slot) -> bool {
        matches!(&self.ownership.task, Task::Source(outgoing) if outgoing.moving.contains(slot))
    }

    /// Returns the key that lists a change by the entry at `index`. `None` if no list covers that entry.
    pub(in crate::kv::state_machine) fn listed_key(&self, index: Index, listed: Listed) -> Option<Bytes> {
        let is_listed = matches!(&self.ownership.task, Task::Source(outgoing) if index > outgoing.begun.index);
        is_listed.then(|| {
            let own = [&list_start(index)[..], &listed.encode()].concat();
            state_key(self.group, self.generation, StateKind::Touched, &own)
        })
    }

    /// Removes a change that a later one makes obsolete, so that the list does not grow with every write.
    pub(in crate::kv::state_machine) fn unlist(&self, store: &mut Store, index: Index, listed: Listed) {
        if let Some(key) = self.listed_key(index, listed) {
            store.delete(Space::State, key);
        }
    }
}
