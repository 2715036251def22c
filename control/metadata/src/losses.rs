//! Copies of the loss certificates that list acknowledged writes, without the lost entries.
//!
//! Each group with such a certificate has one value, under `/fulcrum/<cluster>/losses/<group>`. The copy keeps a loss in
//! the reports while the node with the certificate is down, and after that node or the group was removed.

use super::store_error::StoreError;
use super::{Compare, KeyValue, Metadata, Op, Revision, TxnOutcome};
use fulcrum_api::wire::internal::GroupLosses;
use fulcrum_types::GroupId;
use prost::Message;
use std::collections::BTreeMap;
use std::sync::Arc;

type StoredLosses = BTreeMap<GroupId, (GroupLosses, Revision)>;

/// Reads and changes the losses of one cluster.
pub struct LossStore {
    pub(super) metadata: Arc<dyn Metadata>,
    pub(super) prefix: String,
}

impl LossStore {
    /// Returns the losses of all groups, each with the revision of its key. A value that cannot be decoded counts as
    /// empty, so the routers replace it with what they and the nodes know.
    ///
    /// # Errors
    /// The store is unavailable.
    pub async fn load(&self) -> Result<StoredLosses, StoreError> {
        Ok(self.decode(&self.metadata.list(&self.prefix).await?.entries))
    }

    /// Like [`Self::load`], but from this process's copy of the metadata, which the watch keeps current.
    ///
    /// # Errors
    /// The store is embedded, so the process has no copy, and it is unavailable.
    pub async fn known(&self) -> Result<StoredLosses, StoreError> {
        match self.metadata.guarded() {
            Some(guarded) => Ok(self.decode(&guarded.copy_of(&self.prefix))),
            None => self.load().await,
        }
    }

    fn decode(&self, entries: &[KeyValue]) -> StoredLosses {
        let decode = |found: &KeyValue| {
            let group = GroupId(found.key.strip_prefix(&self.prefix)?.parse().ok()?);
            let losses = GroupLosses::decode(found.value.clone()).unwrap_or_default();
            Some((group, (losses, found.mod_revision)))
        };
        entries.iter().filter_map(decode).collect()
    }

    /// Stores or deletes the losses of a group, if their key still has the revision `read`. Revision 0 means that the
    /// key is absent.
    ///
    /// # Errors
    /// The store is unavailable, or the key has changed. Read the losses again, and retry.
    pub async fn replace(
        &self,
        group: GroupId,
        read: Revision,
        losses: Option<&GroupLosses>,
    ) -> Result<(), StoreError> {
        let key = format!("{}{}", self.prefix, group.0);
        let unchanged = Compare::new(key.clone(), read);
        let change = match losses {
            Some(losses) => Op::put(key, losses.encode_to_vec()),
            None => Op::Delete { key },
        };
        match self.metadata.txn(vec![unchanged], vec![change]).await? {
            TxnOutcome::Succeeded { .. } => Ok(()),
            TxnOutcome::Failed { .. } => {
                Err(StoreError::Unavailable(format!("another router has changed the losses of {group}; retry")))
            }
        }
    }
}
