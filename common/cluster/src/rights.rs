//! Authorization. [`authorize`] makes all decisions and is a pure function.

use crate::limits::MAX_NAME_BYTES;
use fulcrum_types::{InvalidInput, RequestError, Right};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::str::FromStr;

/// Where a right applies.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Scope {
    /// All keyspaces, and everything that belongs to no keyspace: nodes, placement and tokens.
    All,
    /// The keyspace with this name. It need not exist yet.
    Keyspace(String),
}

/// A right and its scope, for example `orders:read` or `*:admin`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Grant {
    /// Where the right applies.
    pub scope: Scope,
    /// The granted right.
    pub right: Right,
}

impl Scope {
    /// The text that stands for all keyspaces.
    pub const ALL: &str = "*";

    /// Parses a keyspace's name or `*`.
    #[must_use]
    pub fn of(name: &str) -> Self {
        match name {
            Self::ALL => Scope::All,
            name => Scope::Keyspace(name.to_owned()),
        }
    }

    /// Returns the keyspace name, or `*` for all keyspaces.
    #[must_use]
    pub fn name(&self) -> &str {
        match self {
            Scope::All => Self::ALL,
            Scope::Keyspace(name) => name,
        }
    }

    /// Whether this scope includes the keyspace named `wanted`. If `wanted` is `*`, only `Scope::All` includes it.
    fn covers(&self, wanted: &str) -> bool {
        match self {
            Scope::All => true,
            Scope::Keyspace(name) => name == wanted,
        }
    }
}

impl Grant {
    /// All rights in all keyspaces.
    #[must_use]
    pub const fn of_root() -> Self {
        Self { scope: Scope::All, right: Right::Admin }
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.scope.name(), self.right)
    }
}

/// Uses the text form, which keeps the value with all tokens below the size limit of the metadata store.
impl Serialize for Grant {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Grant {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        String::deserialize(from)?.parse().map_err(serde::de::Error::custom)
    }
}

impl FromStr for Grant {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<Self, InvalidInput> {
        match text.rsplit_once(':') {
            Some((scope, right)) if !scope.is_empty() => Ok(Self { scope: Scope::of(scope), right: right.parse()? }),
            _ => Err(InvalidInput(format!(
                "'{text}' is not a valid KEYSPACE:RIGHT pair; use for example orders:read or '*:admin'"
            ))),
        }
    }
}

/// Whether the grants include `right` in the keyspace with this name, or in all keyspaces (`*`).
#[must_use]
pub fn allows(grants: &[Grant], keyspace: &str, right: Right) -> bool {
    grants.iter().any(|grant| grant.scope.covers(keyspace) && grant.right.covers(right))
}

/// Checks that the grants include `right` in the keyspace with this name, or in all keyspaces (`*`).
///
/// # Errors
/// If no grant includes the right. The error names only the requested keyspace and right.
pub fn authorize(grants: &[Grant], keyspace: &str, right: Right) -> Result<(), RequestError> {
    if allows(grants, keyspace, right) {
        return Ok(());
    }

    // The client chooses the keyspace name, and the name appears in logs. Truncate it and escape control characters.
    let shown = keyspace.chars().take(MAX_NAME_BYTES).flat_map(char::escape_debug);
    Err(RequestError::Denied { scope: shown.collect(), right })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether the grants in `held` allow each of `read`, `write` and `admin` in a keyspace.
    fn allowed(held: &[&str], keyspace: &str) -> [bool; 3] {
        let grants: Vec<Grant> = held.iter().map(|grant| grant.parse().unwrap()).collect();
        Right::ALL.map(|right| authorize(&grants, keyspace, right).is_ok())
    }

    #[test]
    fn grants_allow_only_their_rights_and_keyspaces() {
        const NONE: [bool; 3] = [false; 3];
        const READ: [bool; 3] = [true, false, false];
        const WRITE: [bool; 3] = [false, true, false];
        const BOTH: [bool; 3] = [true, true, false];
        const ALL: [bool; 3] = [true; 3];
        let table: [(&[&str], [[bool; 3]; 3]); 9] = [
            // Each row: the grants, and what they allow in `a`, in `b` and in all keyspaces.
            (&[], [NONE, NONE, NONE]),
            (&["a:read"], [READ, NONE, NONE]),
            (&["a:write"], [WRITE, NONE, NONE]),
            (&["a:admin"], [ALL, NONE, NONE]),
            (&["a:read", "b:write"], [READ, WRITE, NONE]),
            (&["a:read", "a:write"], [BOTH, NONE, NONE]),
            (&["*:read"], [READ, READ, READ]),
            (&["*:read", "a:write"], [BOTH, READ, READ]),
            (&["*:admin"], [ALL, ALL, ALL]),
        ];
        for (held, [in_a, in_b, in_all]) in table {
            assert_eq!(allowed(held, "a"), in_a, "{held:?} in a");
            assert_eq!(allowed(held, "b"), in_b, "{held:?} in b");
            assert_eq!(allowed(held, "*"), in_all, "{held:?} in all");
        }
        assert_eq!(allowed(&["a:admin"], "ab"), NONE, "a keyspace name must not match as a prefix");
        assert_eq!(allowed(&["a:admin"], ""), NONE);
    }

    #[test]
    fn an_error_names_only_what_was_requested() {
        let held = ["secret-plans:read".parse().unwrap()];
        let refused = authorize(&held, "orders", Right::Write).unwrap_err().to_string();
        assert!(refused.contains("'orders:write'"), "{refused}");
        assert!(!refused.contains("secret-plans"), "{refused}");
    }

    #[test]
    fn a_keyspace_name_in_an_error_is_escaped_and_truncated() {
        let forged = format!("a\n2026-01-01T00:00:00Z INFO fulcrum::audit: line={{}}{}", "x".repeat(1 << 20));
        let refused = authorize(&[], &forged, Right::Read).unwrap_err().to_string();
        assert!(!refused.contains('\n') && refused.contains("'a\\n2026"), "{refused:.200}");
        assert!(refused.len() < 500, "{}", refused.len());
    }

    #[test]
    fn grants_survive_a_round_trip() {
        for text in ["orders:read", "*:admin", "a:b:write"] {
            assert_eq!(text.parse::<Grant>().unwrap().to_string(), text);
        }
        for text in ["orders", ":read", "orders:", "orders:all", ""] {
            assert!(text.parse::<Grant>().is_err(), "{text}");
        }
    }
}
