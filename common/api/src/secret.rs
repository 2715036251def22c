//! Text form of secrets: `fulcrum_<id>_<secret>`. The secret consists of 256 random bits in hexadecimal.
//!
//! Fulcrum stores only the hash. Hashes are compared in constant time, so that the duration reveals nothing about the
//! secret.

mod internal;
mod mask;

pub use internal::Internal;
pub use mask::mask;

use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom, SystemRandom};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use subtle::ConstantTimeEq;

/// Common prefix of all tokens, so that scanners for leaked secrets can find them.
pub const PREFIX: &str = "fulcrum_";
/// Id of the root token. No token record in the metadata store has this id.
pub const ROOT: &str = "root";
/// Id of the secret that services send each other.
pub const INTERNAL: &str = "internal";
/// Prefix of a hash in a file that contains the hash instead of the secret.
pub const HASHED: &str = "sha256:";
/// Length of a secret, and of its hash.
const SECRET_BYTES: usize = 32;

/// A secret. `Debug` does not reveal it, so it cannot reach the log by accident.
#[derive(Clone)]
pub struct Secret([u8; SECRET_BYTES]);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// SHA-256 hash of a secret.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct SecretHash([u8; SECRET_BYTES]);

impl Serialize for SecretHash {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.to_hex().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for SecretHash {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let hash = Self::from_hex(&String::deserialize(deserializer)?);
        hash.ok_or_else(|| serde::de::Error::custom("the hash of a token is invalid"))
    }
}

impl fmt::Debug for SecretHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_hex())
    }
}

impl Secret {
    /// Creates a secret from the operating system's random source. Returns `None` if that fails. There is no fallback.
    #[must_use]
    pub fn random() -> Option<Self> {
        let mut bytes = [0; SECRET_BYTES];
        SystemRandom::new().fill(&mut bytes).ok()?;
        Some(Self(bytes))
    }

    /// The hash to store.
    #[must_use]
    pub fn hash(&self) -> SecretHash {
        let mut hash = [0; SECRET_BYTES];
        hash.copy_from_slice(digest(&SHA256, &self.0).as_ref());
        SecretHash(hash)
    }

    /// The token as a client sends it.
    #[must_use]
    pub fn to_text(&self, id: &str) -> String {
        format!("{PREFIX}{id}_{}", hex::encode(self.0))
    }
}

impl SecretHash {
    /// A dummy hash to compare against if the token does not exist, so that the check takes the same time. No known
    /// secret has this hash.
    pub const PLACEHOLDER: Self = Self([0; SECRET_BYTES]);

    /// Whether the hash belongs to the secret. Takes constant time.
    #[must_use]
    pub fn is_of(&self, secret: &Secret) -> bool {
        bool::from(self.0.ct_eq(&secret.hash().0))
    }

    /// The text form for storage.
    #[must_use]
    pub fn to_hex(self) -> String {
        hex::encode(self.0)
    }

    /// Parses the text form.
    #[must_use]
    pub fn from_hex(text: &str) -> Option<Self> {
        from_digits(text).map(Self)
    }
}

/// Splits a token into its id and secret. Returns `None` if the text is not a token.
#[must_use]
pub fn parse(text: &str) -> Option<(&str, Secret)> {
    let (id, secret) = text.strip_prefix(PREFIX)?.split_once('_')?;
    Some((id, Secret(from_digits(secret)?)))
}

/// Returns the id if the text contains a whole token, and otherwise the text: an id or a name.
///
/// # Errors
/// The token is the root token or the internal secret. Their ids could be the names of other tokens.
pub fn id_or_name(text: &str) -> Result<&str, &'static str> {
    match text.split_whitespace().find_map(parse) {
        Some((ROOT | INTERNAL, _)) => Err("the services read this secret from a file, and nothing was changed; \
            replace it in auth.root_token_file or auth.internal_secret_file (see docs/guides/security.md)"),
        Some((id, _)) => Ok(id),
        None => Ok(text),
    }
}

/// Parses the id of a token that has a record in the metadata store.
#[must_use]
pub fn id_of(id: &str) -> Option<TokenId> {
    from_digits::<8>(id).map(|bytes| TokenId(u64::from_be_bytes(bytes)))
}

/// Parses exactly `2 * N` lower-case hexadecimal digits, so that each secret has only one text form.
fn from_digits<const N: usize>(text: &str) -> Option<[u8; N]> {
    if text.contains(char::is_uppercase) {
        return None;
    }
    let mut bytes = [0; N];
    hex::decode_to_slice(text, &mut bytes).ok()?;
    Some(bytes)
}

/// Id of a token. It is not secret and appears in all log lines about the token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TokenId(pub u64);

impl fmt::Display for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_survives_a_round_trip() {
        let secret = Secret::random().unwrap();
        let text = secret.to_text("00000000000000ff");
        assert_eq!(text.len(), PREFIX.len() + 16 + 1 + 64);
        let (id, read) = parse(&text).unwrap();
        assert_eq!(id_of(id), Some(TokenId(255)));
        assert!(secret.hash().is_of(&read));
        assert!(!secret.hash().is_of(&Secret::random().unwrap()));
        assert_eq!(SecretHash::from_hex(&secret.hash().to_hex()), Some(secret.hash()));
    }

    #[test]
    fn a_whole_token_stands_for_its_id_unless_a_file_defines_it() {
        let secret = Secret::random().unwrap();
        let token = secret.to_text("00000000000000ff");
        for text in [&token, &format!("Bearer {token}\r\n"), "00000000000000ff"] {
            assert_eq!(id_or_name(text), Ok("00000000000000ff"));
        }
        assert_eq!(id_or_name(ROOT), Ok(ROOT));
        assert!(id_or_name(&secret.to_text(ROOT)).is_err() && id_or_name(&secret.to_text(INTERNAL)).is_err());
    }

    #[test]
    fn the_hash_is_sha_256() {
        let hash = Secret([0; SECRET_BYTES]).hash().to_hex();
        assert_eq!(hash, "66687aadf862bd776c8fc18b8e9f8e20089714856ee233b3902a591d0d5f2925");
    }

    #[test]
    fn malformed_tokens_are_rejected() {
        let digits = "0".repeat(64);
        let wrong = [
            String::new(),
            "fulcrum".into(),
            format!("fulcrum_{digits}"),
            format!("Fulcrum_1_{digits}"),
            format!("fulcrum_1_{digits}0"),
            format!("fulcrum_1_{}", &digits[1..]),
            format!("fulcrum_1_{}", "A".repeat(64)),
            format!("fulcrum_1_{}", "\u{e9}".repeat(32)),
        ];
        for text in wrong {
            assert!(parse(&text).is_none(), "{text}");
        }
        assert_eq!(id_of("1"), None);
        assert_eq!(id_of(ROOT), None);
    }

    #[test]
    fn debug_output_does_not_reveal_the_secret() {
        let secret = Secret::random().unwrap();
        let digits = hex::encode(secret.0);
        assert!(!format!("{secret:?}").contains(&digits[..8]));
    }
}
