//! Token records in the metadata store. They contain no secrets.

use crate::Revision;
use fulcrum_api::secret::SecretHash;
use fulcrum_api::secret::TokenId;
use fulcrum_cluster::keyspace::validate_name;
use fulcrum_cluster::rights::{Grant, Scope};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use thiserror::Error;

/// Maximum number of tokens in a cluster. All of them are stored in one value.
pub const TOKENS_MAX: usize = 1024;
/// Maximum number of rights per token.
const GRANTS_MAX: usize = 16;
/// Maximum length of a token's name, in bytes.
const NAME_MAX: usize = 64;

/// Record of a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenRecord {
    /// Name for operators. Unique among the tokens.
    pub name: String,
    /// Hash of the secret.
    pub hash: SecretHash,
    /// The token's rights.
    pub grants: Vec<Grant>,
    /// Time of creation, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Expiry in milliseconds since the Unix epoch. `None` means that the token never expires.
    pub expires_ms: Option<u64>,
}

/// All tokens of a cluster at one revision of the metadata store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TokenTable {
    /// The revision.
    pub revision: Revision,
    /// Records by token id.
    pub tokens: BTreeMap<TokenId, TokenRecord>,
}

/// Why a token cannot be created or changed, or was not found.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum NotAToken {
    /// The name is invalid.
    #[error("'{0}' is not a valid token name; use 1 to {NAME_MAX} letters, digits and . _ - @ /")]
    Name(String),
    /// Another token has this name.
    #[error("a token named '{0}' already exists; revoke it first or choose another name")]
    NameTaken(String),
    /// The token has no rights or too many.
    #[error("a token can have 1 to {GRANTS_MAX} rights, not {0}")]
    Grants(usize),
    /// A right refers to an invalid keyspace name.
    #[error("'{0}' is not a valid keyspace name; use the name of a keyspace, or * for all")]
    Keyspace(String),
    /// The cluster has the maximum number of tokens.
    #[error("a cluster can have at most {TOKENS_MAX} tokens; revoke unused ones")]
    TooMany,
    /// No token has this id or name.
    #[error("no token '{0}'; see `fulcrum token list`")]
    Unknown(String),
}

impl TokenRecord {
    /// Whether the token has expired at this wall clock time.
    #[must_use]
    pub fn is_expired(&self, wall_ms: u64) -> bool {
        self.expires_ms.is_some_and(|expires| expires <= wall_ms)
    }

    /// Checks the record.
    ///
    /// # Errors
    /// Describes what is invalid.
    pub fn validate(&self) -> Result<(), NotAToken> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-@/".contains(c);
        if self.name.is_empty() || self.name.len() > NAME_MAX || !self.name.chars().all(is_allowed) {
            return Err(NotAToken::Name(self.name.clone()));
        }
        if self.grants.is_empty() || self.grants.len() > GRANTS_MAX {
            return Err(NotAToken::Grants(self.grants.len()));
        }

        for grant in &self.grants {
            if let Scope::Keyspace(name) = &grant.scope
                && validate_name(name).is_err()
            {
                return Err(NotAToken::Keyspace(name.clone()));
            }
        }
        Ok(())
    }
}

impl TokenTable {
    /// Returns the key of the table, for the cluster whose keys begin with `prefix`.
    pub(super) fn key_under(prefix: &str) -> String {
        format!("{prefix}tokens")
    }

    /// Adds a token.
    ///
    /// # Errors
    /// If the record is invalid, its name is taken, or the table is full.
    pub fn add(&mut self, id: TokenId, record: TokenRecord) -> Result<(), NotAToken> {
        record.validate()?;
        if self.tokens.values().any(|other| other.name == record.name) {
            return Err(NotAToken::NameTaken(record.name));
        }
        if self.tokens.len() >= TOKENS_MAX || self.tokens.contains_key(&id) {
            return Err(NotAToken::TooMany);
        }
        self.tokens.insert(id, record);
        Ok(())
    }

    /// Finds a token by its id or name.
    ///
    /// # Errors
    /// If there is none.
    pub fn find(&self, id_or_name: &str) -> Result<TokenId, NotAToken> {
        if let Some(id) = fulcrum_api::secret::id_of(id_or_name)
            && self.tokens.contains_key(&id)
        {
            return Ok(id);
        }

        match self.tokens.iter().find(|(_, record)| record.name == id_or_name) {
            Some((id, _)) => Ok(*id),
            None => Err(NotAToken::Unknown(id_or_name.to_owned())),
        }
    }

    /// Removes expired tokens, which would otherwise count towards the maximum.
    pub fn forget_expired(&mut self, wall_ms: u64) {
        self.tokens.retain(|_, record| !record.is_expired(wall_ms));
    }
}
