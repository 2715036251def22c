//! API tokens in the metadata store.
//!
//! All tokens are in one value, under `/fulcrum/<cluster>/tokens`. A change of any token is therefore a single event in
//! the watch, and a reader always gets all tokens from the same revision. The key is absent until the first token is
//! created.

use super::format::{encode, tokens_from};
use super::store_error::StoreError;
use super::{Compare, Metadata, Op, TxnOutcome};
use crate::{NotAToken, TokenRecord, TokenTable};
use fulcrum_api::secret::TokenId;
use fulcrum_cluster::rights::Grant;
use std::sync::Arc;

/// Maximum number of attempts to update the token table. An attempt fails if another update changes the table first.
const ATTEMPTS: u32 = 16;

/// Reads and changes the tokens of one cluster.
pub struct TokenStore {
    pub(super) metadata: Arc<dyn Metadata>,
    pub(super) key: String,
}

impl TokenStore {
    /// Returns the current tokens.
    ///
    /// # Errors
    /// The store is unavailable, or its tokens cannot be read.
    pub async fn load(&self) -> Result<Arc<TokenTable>, StoreError> {
        let found = self.metadata.get(&self.key).await?;
        let table = found.map(|kv| tokens_from(&kv)).transpose()?;
        Ok(Arc::new(table.unwrap_or_default()))
    }

    /// Creates a token and deletes expired ones. Returns all tokens. `wall_ms` is the current wall clock time.
    ///
    /// # Errors
    /// The token is invalid, its name is taken, or the cluster has the maximum number of tokens. Also fails if the
    /// store cannot be changed.
    pub async fn create(&self, id: TokenId, record: TokenRecord, wall_ms: u64) -> Result<Arc<TokenTable>, StoreError> {
        let change = |table: &mut TokenTable| {
            table.forget_expired(wall_ms);
            table.add(id, record.clone())
        };
        let ((), table) = self.update(change).await?;
        Ok(table)
    }

    /// Adds the tokens of a backup, and returns all tokens. Skips a token that has expired at `wall_ms`, or whose id or
    /// name is in use. Existing tokens do not change.
    ///
    /// # Errors
    /// A token is invalid, or the cluster would exceed the maximum number of tokens. No token is added then. Also fails
    /// if the store cannot be changed.
    pub async fn restore(&self, saved: &[(TokenId, TokenRecord)], wall_ms: u64) -> Result<Arc<TokenTable>, StoreError> {
        let change = |table: &mut TokenTable| {
            table.forget_expired(wall_ms);
            for (id, record) in saved {
                let is_taken = table.tokens.iter().any(|(other_id, other)| other_id == id || other.name == record.name);
                if !is_taken && !record.is_expired(wall_ms) {
                    table.add(*id, record.clone())?;
                }
            }
            Ok(())
        };
        let ((), table) = self.update(change).await?;
        Ok(table)
    }

    /// Replaces the rights of a token, which is given by id or name. Returns its id and all tokens.
    ///
    /// # Errors
    /// The token does not exist, or the rights are invalid. Also fails if the store cannot be changed.
    pub async fn set_rights(&self, token: &str, grants: &[Grant]) -> Result<(TokenId, Arc<TokenTable>), StoreError> {
        let change = |table: &mut TokenTable| {
            let id = table.find(token)?;
            if let Some(record) = table.tokens.get_mut(&id) {
                record.grants = grants.to_vec();
                record.validate()?;
            }
            Ok(id)
        };
        self.update(change).await
    }

    /// Revokes a token, which is given by id or name. Returns its id and all remaining tokens.
    ///
    /// # Errors
    /// The token does not exist. Also fails if the store cannot be changed.
    pub async fn revoke(&self, token: &str) -> Result<(TokenId, Arc<TokenTable>), StoreError> {
        let change = |table: &mut TokenTable| {
            let id = table.find(token)?;
            table.tokens.remove(&id);
            Ok(id)
        };
        self.update(change).await
    }

    /// Applies `change` to the token table with a compare-and-swap. Retries if another update changes the table first.
    async fn update<T>(
        &self,
        change: impl Fn(&mut TokenTable) -> Result<T, NotAToken>,
    ) -> Result<(T, Arc<TokenTable>), StoreError> {
        for _ in 0..ATTEMPTS {
            let before = self.load().await?;
            let mut table = TokenTable::clone(&before);
            let changed = change(&mut table)?;

            let value = encode(&self.key, &table.tokens)?;
            let unchanged = Compare::new(self.key.clone(), before.revision);
            let put = vec![Op::put(self.key.clone(), value)];
            if let TxnOutcome::Succeeded { revision } = self.metadata.txn(vec![unchanged], put).await? {
                table.revision = revision;
                return Ok((changed, Arc::new(table)));
            }
        }
        Err(StoreError::Unavailable(
            "the change was not applied because of repeated concurrent updates to the tokens; retry".to_owned(),
        ))
    }
}
