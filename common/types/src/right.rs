//! Rights of a token in a keyspace.

use crate::InvalidInput;
use serde::{Deserialize, Serialize};

/// A right in one keyspace or in all keyspaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[derive(strum::IntoStaticStr, strum::Display, strum::EnumString)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case", parse_err_ty = InvalidInput, parse_err_fn = unknown_right)]
pub enum Right {
    /// Read the keyspace's settings and data.
    Read,
    /// Change the data. Does not include reading it.
    Write,
    /// Read, write, and perform operator actions.
    Admin,
}

impl Right {
    /// All rights.
    pub const ALL: [Self; 3] = [Self::Read, Self::Write, Self::Admin];

    /// The right's name in tokens and messages.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Whether this right includes `wanted`.
    #[must_use]
    pub fn covers(self, wanted: Self) -> bool {
        self == wanted || self == Right::Admin
    }
}

fn unknown_right(text: &str) -> InvalidInput {
    InvalidInput(format!("'{text}' is not a right; use read, write or admin"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_admin_includes_other_rights() {
        let covered = |have: Right| Right::ALL.map(|wanted| have.covers(wanted));
        assert_eq!(covered(Right::Read), [true, false, false]);
        assert_eq!(covered(Right::Write), [false, true, false]);
        assert_eq!(covered(Right::Admin), [true, true, true]);
    }

    #[test]
    fn rights_survive_a_round_trip() {
        for right in Right::ALL {
            assert_eq!(right.to_string().parse(), Ok(right));
        }
        assert!("Read".parse::<Right>().unwrap_err().0.contains("admin"));
    }
}
