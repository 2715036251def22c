//! The methods of [`Admin`] that manage access tokens. [`crate::Token`] is the token that a client itself sends.

use super::Admin;
use crate::values::error::Error;
use fulcrum_api::wire::types::millis;
use fulcrum_api::wire::v1::Token as TokenInfo;
use fulcrum_api::wire::{Malformed, v1};
use fulcrum_cluster::rights::Grant;
use std::fmt;
use std::time::Duration;

/// A newly created token.
#[derive(Clone, PartialEq)]
pub struct NewToken {
    /// What the cluster stores about the token.
    pub info: TokenInfo,
    /// The complete token, including its secret. It is returned only once, because the cluster does not store the
    /// secret.
    pub text: String,
}

impl fmt::Debug for NewToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NewToken").field("info", &self.info).finish_non_exhaustive()
    }
}

impl Admin {
    /// Creates a token. The router that created the token accepts it immediately. Other routers accept it as soon as
    /// they learn about it.
    ///
    /// ```no_run
    /// # async fn example(client: fulcrum_client::Client) -> Result<(), fulcrum_client::Error> {
    /// let read_orders = "orders:read".parse().unwrap();
    /// let token = client.admin().create_token("shop", &[read_orders], None).await?;
    /// println!("{}", token.text);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// The name is taken, or the rights are invalid.
    pub async fn create_token(
        &self,
        name: &str,
        rights: &[Grant],
        expires_in: Option<Duration>,
    ) -> Result<NewToken, Error> {
        let request = v1::CreateTokenRequest {
            name: name.to_owned(),
            rights: rights.iter().map(Into::into).collect(),
            expires_in_ms: expires_in.map(millis),
        };
        let response = self.call(request).await?;
        let info = response.token.ok_or_else(|| Malformed::missing("token"))?;
        Ok(NewToken { info, text: response.text })
    }

    /// Lists all tokens.
    ///
    /// # Errors
    /// The caller lacks the right `admin` in all keyspaces.
    pub async fn list_tokens(&self) -> Result<Vec<TokenInfo>, Error> {
        Ok(self.call(v1::ListTokensRequest {}).await?.tokens)
    }

    /// Replaces the rights of a token, given by id or name. This change ends all streams that were opened with the
    /// token. Clients can reopen them.
    ///
    /// # Errors
    /// The token does not exist, or the rights are invalid.
    pub async fn set_token_rights(&self, token: &str, rights: &[Grant]) -> Result<TokenInfo, Error> {
        let request =
            v1::SetTokenRightsRequest { token: token.to_owned(), rights: rights.iter().map(Into::into).collect() };
        self.call(request).await
    }

    /// Revokes a token, given by id or name, and returns its id. The revocation ends all streams that were opened with
    /// the token.
    ///
    /// # Errors
    /// The token does not exist. After `UNFINISHED`, the token is revoked, but no majority of the shard-nodes has stored
    /// that yet.
    pub async fn revoke_token(&self, token: &str) -> Result<String, Error> {
        let token = token.to_owned();
        Ok(self.call(v1::RevokeTokenRequest { token }).await?.id)
    }
}
