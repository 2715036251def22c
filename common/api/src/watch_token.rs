//! Watch tokens. Their text form is the protocol buffer `WatchToken` in base64url, without padding.

use crate::wire::v1;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use fulcrum_types::{GroupId, SnapshotToken, WatchState};
use prost::Message;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::str::FromStr;

/// A token from which a watch can resume at any router.
///
/// `to_string` and `parse` use the text form that all client packages and the command line share.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchToken(pub WatchState);

impl WatchToken {
    /// Returns the token for exactly the changes that a snapshot lacks in `groups`.
    #[must_use]
    pub fn after(snapshot: &SnapshotToken, groups: impl IntoIterator<Item = GroupId>) -> Self {
        Self(WatchState::after(snapshot, groups))
    }
}

impl Deref for WatchToken {
    type Target = WatchState;

    fn deref(&self) -> &WatchState {
        &self.0
    }
}

impl DerefMut for WatchToken {
    fn deref_mut(&mut self) -> &mut WatchState {
        &mut self.0
    }
}

/// Error for text that is not a watch token.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("'{0}' is not a watch token; use a token that `watch` returned")]
pub struct NotAToken(String);

impl fmt::Display for WatchToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&BASE64_URL_SAFE_NO_PAD.encode(v1::WatchToken::from(self.clone()).encode_to_vec()))
    }
}

impl FromStr for WatchToken {
    type Err = NotAToken;

    fn from_str(text: &str) -> Result<Self, NotAToken> {
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(text.trim()).unwrap_or_default();
        match v1::WatchToken::decode(bytes.as_slice()) {
            Ok(token) if !token.groups.is_empty() => Ok(token.into()),
            _ => Err(NotAToken(text.to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::{Cursor, LogPosition, WatchPosition};

    #[test]
    fn the_text_of_a_token_is_its_protocol_buffer_in_base64url() {
        let mut token = WatchToken::default();
        token.groups.insert(GroupId(1), WatchPosition::at(Cursor::behind(LogPosition::new(1, 5))));
        assert_eq!(token.to_string(), "EgoIARIGCgQIARAF");
        assert_eq!("EgoIARIGCgQIARAF\n".parse(), Ok(token));
        for bad in ["", "no token", "CAM", "EgoIARIGCgQI"] {
            assert!(bad.parse::<WatchToken>().is_err(), "{bad}");
        }
    }
}
