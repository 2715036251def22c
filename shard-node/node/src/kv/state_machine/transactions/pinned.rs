//! Transactions in the pinned snapshot of a backup cut: intents of participants and decisions of home groups.

use super::find;
use super::intents::decode;
use super::record::{Committed, TransactionRecord};
use crate::kv::state_machine::damaged;
use bytes::Bytes;
use fulcrum_storage::{Generation, Reader, StorageError};
use fulcrum_types::{CutIntent, CutVerdict, GroupId, ReplicatedTime, TransactionId};

/// Decodes the intent on a key.
pub(in crate::kv::state_machine) fn intent(
    state: &impl Reader,
    group: GroupId,
    generation: Generation,
    at: ReplicatedTime,
    key: Bytes,
    stored: Bytes,
) -> Result<CutIntent, StorageError> {
    let (id, becomes) = decode(stored)?;
    let Some(TransactionRecord::Prepared(prepared)) = find(state, group, generation, id)? else {
        return Err(damaged("intent", "its transaction is not prepared"));
    };
    Ok(CutIntent { key, id, fingerprint: prepared.fingerprint, home: prepared.home, becomes: becomes.visible(at) })
}

/// Returns a home group's decisions for transactions that have intents in the pinned snapshots of other groups.
///
/// The home group keeps the record of a commit while any participant may hold an intent. A missing record therefore
/// means "not committed", but only up to the maximum transaction age. For an older transaction, a missing record gives
/// [`CutVerdict::Expired`]. The reason is that the participant's snapshot can be older than the home group's, and the
/// record may have been removed between the two snapshots.
pub(crate) fn verdicts(
    state: &impl Reader,
    group: GroupId,
    generation: Generation,
    at: ReplicatedTime,
    max_transaction_age_ms: u64,
    ids: &[TransactionId],
) -> Result<Vec<CutVerdict>, StorageError> {
    let one = |id: &TransactionId| {
        Ok(match find(state, group, generation, *id)? {
            Some(TransactionRecord::Committed(Committed { fingerprint, .. })) => CutVerdict::Committed(fingerprint),
            Some(_) => CutVerdict::NotCommitted,
            None if at.0 > id.begun_at_ms.saturating_add(max_transaction_age_ms) => CutVerdict::Expired,
            None => CutVerdict::NotCommitted,
        })
    };
    ids.iter().map(one).collect()
}
