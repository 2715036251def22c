//! Creates, lists, changes and revokes access tokens. This router applies a change immediately. Other processes learn
//! of it by watching the metadata store.
//!
//! A change that can take rights away succeeds only when a majority of the shard-nodes has stored it.

use crate::admin::{AdminService, invalid, store_error};
use fulcrum_api::secret::{Secret, TokenId, id_or_name};
use fulcrum_api::wire::{status, v1};
use fulcrum_cluster::rights::Grant;
use fulcrum_metadata::{NotAToken, StoreError, TokenRecord, TokenTable};
use fulcrum_os::entropy::random_u64;
use fulcrum_types::RequestError;
use tokio::time::Instant;
use tonic::Status;

impl AdminService {
    /// Creates a token. Only the response contains its secret, and the metadata store gets the hash.
    pub(crate) async fn issue_token(
        &self,
        request: &v1::CreateTokenRequest,
    ) -> Result<v1::CreateTokenResponse, Status> {
        let now = self.clock.now().wall_ms;
        let secret = Secret::random().ok_or_else(|| {
            let reason = "the router's operating system provides no random numbers".to_owned();
            status::error_to_status(&RequestError::Stopped { reason })
        })?;
        let id = TokenId(random_u64());
        let record = TokenRecord {
            name: request.name.clone(),
            hash: secret.hash(),
            grants: grants(&request.rights)?,
            created_ms: now,
            expires_ms: request.expires_in_ms.map(|time| now.saturating_add(time)),
        };

        let table = self.store.tokens().create(id, record.clone(), now).await.map_err(store_error)?;
        self.guard.learn(&table);
        Ok(v1::CreateTokenResponse { token: Some(token_to_wire(id, &record)), text: secret.to_text(&id.to_string()) })
    }

    pub(crate) async fn all_tokens(&self) -> Result<v1::ListTokensResponse, Status> {
        let table = self.store.tokens().load().await.map_err(store_error)?;
        let tokens = table.tokens.iter().map(|(id, record)| token_to_wire(*id, record));
        Ok(v1::ListTokensResponse { tokens: tokens.collect() })
    }

    /// Replaces the rights of a token. Waits until `until` for a majority of the nodes to store the change.
    pub(crate) async fn replace_rights(
        &self,
        request: &v1::SetTokenRightsRequest,
        until: Instant,
    ) -> Result<v1::Token, Status> {
        let grants = grants(&request.rights)?;
        let changed = self.store.tokens().set_rights(id_or_name(&request.token).map_err(invalid)?, &grants).await;
        let (id, table) = changed.map_err(store_error)?;
        self.enforce(&table, until).await?;

        let record = table.tokens.get(&id);
        let record = record.ok_or_else(|| invalid("another client revoked the token during this request"))?;
        Ok(token_to_wire(id, record))
    }

    /// Revokes a token. Waits until `until` for a majority of the nodes to store the change.
    pub(crate) async fn revoke(&self, token: &str, until: Instant) -> Result<v1::RevokeTokenResponse, Status> {
        let token = id_or_name(token).map_err(invalid)?;
        match self.store.tokens().revoke(token).await {
            Ok((id, table)) => {
                self.enforce(&table, until).await?;
                Ok(v1::RevokeTokenResponse { id: id.to_string() })
            }
            // The request may repeat an unfinished revocation. "No token" must mean that the token cannot return.
            Err(error @ StoreError::Token(NotAToken::Unknown(_))) => {
                let table = self.store.tokens().load().await.map_err(store_error)?;
                let saved = self.store.tokens().wait_until_saved(table.revision, until).await;
                saved.map_err(|unsaved| unfinished(format!("no token '{token}'; if it was revoked, {unsaved}")))?;
                Err(store_error(error))
            }
            Err(error) => Err(store_error(error)),
        }
    }

    /// Applies a changed table at this router, and waits until a start without the metadata store cannot undo it.
    async fn enforce(&self, table: &TokenTable, until: Instant) -> Result<(), Status> {
        self.guard.learn(table);
        let saved = self.store.tokens().wait_until_saved(table.revision, until).await;
        saved.map_err(|unsaved| unfinished(format!("the request has taken effect, but {unsaved}")))
    }
}

/// Returns the error for a change that too few nodes have stored.
fn unfinished(state: String) -> Status {
    let reason = format!("{state}; the others could undo it by starting without etcd");
    status::error_to_status(&RequestError::Unfinished { reason })
}

fn grants(rights: &[v1::TokenRight]) -> Result<Vec<Grant>, Status> {
    rights.iter().map(|right| Grant::try_from(right).map_err(invalid)).collect()
}

fn token_to_wire(id: TokenId, record: &TokenRecord) -> v1::Token {
    v1::Token {
        id: id.to_string(),
        name: record.name.clone(),
        rights: record.grants.iter().map(Into::into).collect(),
        created_ms: record.created_ms,
        expires_ms: record.expires_ms,
    }
}
