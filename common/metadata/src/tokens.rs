//! API tokens in the metadata store.
//!
//! All tokens are in one value, under `/fulcrum/<cluster>/tokens`. A change of any token is therefore a single event in
//! the watch, and a reader always gets all tokens from the same revision. The key is absent until the first token is
//! created.

use super::cluster_store::{ClusterStore, tokens_from};
use super::format::encode;
use super::store_error::StoreError;
use super::{Compare, Op, TxnOutcome};
use crate::{NotAToken, TokenRecord, TokenTable};
use fulcrum_api::secret::TokenId;
use fulcrum_cluster::rights::Grant;
use std::sync::Arc;

/// Maximum number of attempts to update the token table. An attempt fails if another update changes the table first.
const ATTEMPTS: u32 = 16;

/// Returns the key of the token table, for the cluster whose keys begin with `prefix`.
pub(super) fn key_under(prefix: &str) -> String {
    format!("{prefix}tokens")
}

impl ClusterStore {
    pub(super) fn tokens_key(&self) -> String {
        key_under(&self.prefix)
    }

    /// Returns the current tokens.
    ///
    /// # Errors
    /// The store is unavailable, or its tokens cannot be read.
    pub async fn tokens(&self) -> Result<Arc<TokenTable>, StoreError> {
        let found = self.metadata.get(&self.tokens_key()).await?;
        let table = found.map(|kv| tokens_from(&kv)).transpose()?;
        Ok(Arc::new(table.unwrap_or_default()))
    }

    /// Creates a token and deletes expired ones. Returns all tokens. `wall_ms` is the current wall clock time.
    ///
    /// # Errors
    /// The token is invalid, its name is taken, or the cluster has the maximum number of tokens. Also fails if the
    /// store cannot be changed.
    pub async fn create_token(
        &self,
        id: TokenId,
        record: TokenRecord,
        wall_ms: u64,
    ) -> Result<Arc<TokenTable>, StoreError> {
        let change = |table: &mut TokenTable| {
            table.forget_expired(wall_ms);
            table.add(id, record.clone())
        };
        let ((), table) = self.change_tokens(change).await?;
        Ok(table)
    }

    /// Adds the tokens of a backup, and returns all tokens. Skips a token that has expired at `wall_ms`, or whose id or
    /// name is in use. Existing tokens do not change.
    ///
    /// # Errors
    /// A token is invalid, or the cluster would exceed the maximum number of tokens. No token is added then. Also fails
    /// if the store cannot be changed.
    pub async fn restore_tokens(
        &self,
        saved: &[(TokenId, TokenRecord)],
        wall_ms: u64,
    ) -> Result<Arc<TokenTable>, StoreError> {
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
        let ((), table) = self.change_tokens(change).await?;
        Ok(table)
    }

    /// Replaces the rights of a token, which is given by id or name. Returns its id and all tokens.
    ///
    /// # Errors
    /// The token does not exist, or the rights are invalid. Also fails if the store cannot be changed.
    pub async fn set_token_rights(
        &self,
        token: &str,
        grants: &[Grant],
    ) -> Result<(TokenId, Arc<TokenTable>), StoreError> {
        let change = |table: &mut TokenTable| {
            let id = table.find(token)?;
            if let Some(record) = table.tokens.get_mut(&id) {
                record.grants = grants.to_vec();
                record.validate()?;
            }
            Ok(id)
        };
        self.change_tokens(change).await
    }

    /// Revokes a token, which is given by id or name. Returns its id and all remaining tokens.
    ///
    /// # Errors
    /// The token does not exist. Also fails if the store cannot be changed.
    pub async fn revoke_token(&self, token: &str) -> Result<(TokenId, Arc<TokenTable>), StoreError> {
        let change = |table: &mut TokenTable| {
            let id = table.find(token)?;
            table.tokens.remove(&id);
            Ok(id)
        };
        self.change_tokens(change).await
    }

    /// Applies `change` to the token table with a compare-and-swap. Retries if another update changes the table first.
    async fn change_tokens<T>(
        &self,
        change: impl Fn(&mut TokenTable) -> Result<T, NotAToken>,
    ) -> Result<(T, Arc<TokenTable>), StoreError> {
        let key = self.tokens_key();
        for _ in 0..ATTEMPTS {
            let before = self.tokens().await?;
            let mut table = TokenTable::clone(&before);
            let changed = change(&mut table)?;

            let value = encode(&key, &table.tokens)?;
            let unchanged = Compare::new(key.clone(), before.revision);
            let put = vec![Op::put(key.clone(), value)];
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
