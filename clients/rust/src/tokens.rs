//! Management of access tokens by operators.

use crate::admin::Admin;
use crate::error::Error;
use fulcrum_api::wire::{Malformed, v1};
use fulcrum_cluster::rights::Grant;
use std::fmt;
use std::time::Duration;

/// Everything that the cluster stores about a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenInfo {
    /// Public id of the token. It is not secret and appears in every log line about the token.
    pub id: String,
    /// Name of the token, for humans. Names are unique.
    pub name: String,
    /// Rights of the token.
    pub rights: Vec<Grant>,
    /// Creation time, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Expiry time, in milliseconds since the Unix epoch. `None` if the token does not expire.
    pub expires_ms: Option<u64>,
}

/// A newly created token.
#[derive(Clone, PartialEq, Eq)]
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
            expires_in_ms: expires_in.map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX)),
        };
        let made = self.call(request).await?;
        let token = made.token.ok_or_else(|| Malformed::missing("token"))?;
        Ok(NewToken { info: token.try_into()?, text: made.text })
    }

    /// Lists all tokens.
    ///
    /// # Errors
    /// The caller lacks the right `admin` in all keyspaces.
    pub async fn list_tokens(&self) -> Result<Vec<TokenInfo>, Error> {
        let listed = self.call(v1::ListTokensRequest {}).await?;
        let tokens = listed.tokens.into_iter().map(TryInto::try_into);
        Ok(tokens.collect::<Result<_, Malformed>>()?)
    }

    /// Replaces the rights of a token, given by id or name. This change ends all streams that were opened with the
    /// token. Clients can reopen them.
    ///
    /// # Errors
    /// The token does not exist, or the rights are invalid.
    pub async fn set_token_rights(&self, token: &str, rights: &[Grant]) -> Result<TokenInfo, Error> {
        let request =
            v1::SetTokenRightsRequest { token: token.to_owned(), rights: rights.iter().map(Into::into).collect() };
        Ok(self.call(request).await?.try_into()?)
    }

    /// Revokes a token, given by id or name, and returns its id. The revocation ends all streams that were opened with
    /// the token.
    ///
    /// # Errors
    /// The token does not exist.
    pub async fn revoke_token(&self, token: &str) -> Result<String, Error> {
        let token = token.to_owned();
        Ok(self.call(v1::RevokeTokenRequest { token }).await?.id)
    }
}

impl TryFrom<v1::Token> for TokenInfo {
    type Error = Malformed;

    fn try_from(wire: v1::Token) -> Result<Self, Malformed> {
        let grant = |one: &v1::TokenRight| Grant::try_from(one).map_err(Malformed);
        Ok(Self {
            id: wire.id,
            name: wire.name,
            rights: wire.rights.iter().map(grant).collect::<Result<_, Malformed>>()?,
            created_ms: wire.created_ms,
            expires_ms: wire.expires_ms,
        })
    }
}
