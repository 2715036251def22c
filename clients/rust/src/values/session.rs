//! Sessions: clients read their own writes and never see older data than before, on any replica.

use crate::values::error::Error;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use fulcrum_api::wire::v1;
use fulcrum_types::{GroupId, LogPosition, Receipt, Role, SessionToken, StalenessBasis};
use parking_lot::Mutex;
use prost::Message;
use std::sync::Arc;

/// The longest text that can be imported. Such a text is untrusted, and every request carries its token.
const TEXT_BYTES_MAX: usize = 1024 * 1024;

/// The log positions, and the clocks of leaderless groups, that a client has seen. Every receipt updates them. Clones
/// share the session.
///
/// ```
/// use fulcrum_client::Session;
///
/// let session = Session::new();
/// // ... requests of `client.keyspace("orders").in_session(&session)` ...
/// let text = session.export();
/// // Another process continues the session:
/// let session = Session::import(&text).unwrap();
/// ```
#[derive(Clone, Debug, Default)]
pub struct Session {
    token: Arc<Mutex<SessionToken>>,
}

impl Session {
    /// Creates a session that has seen nothing.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a session from the token of another one.
    #[must_use]
    pub fn from_token(token: SessionToken) -> Self {
        Self { token: Arc::new(Mutex::new(token)) }
    }

    /// Returns the positions seen so far.
    #[must_use]
    pub fn token(&self) -> SessionToken {
        self.token.lock().clone()
    }

    /// Merges the log positions of another session into this session. Later reads return data at least as new as what
    /// each of the two sessions has seen.
    pub fn merge(&self, token: &SessionToken) {
        let mut ours = self.token.lock();
        let unknown: Vec<GroupId> = unknown_groups(&ours).chain(unknown_groups(token)).collect();
        ours.merge(token);
        ours.groups.extend(unknown.into_iter().map(|group| (group, LogPosition::default())));
    }

    /// Adds the position or the clock in a receipt.
    pub fn observe(&self, receipt: &Receipt) {
        let mut token = self.token.lock();
        // The position of a local read can precede acknowledged writes, so it must not be the first one.
        if receipt.basis == StalenessBasis::ReadLease {
            token.groups.entry(receipt.group).or_default();
        }
        // Only a primary certainly has the write whose position is unknown.
        let is_unknown = token.groups.get(&receipt.group) == Some(&LogPosition::default());
        let has_no_position = receipt.quorum.is_none() && receipt.position() == LogPosition::default();
        if has_no_position || (is_unknown && receipt.role != Role::Primary) {
            return;
        }
        token.observe_receipt(receipt);
    }

    /// Exports the session as text for a cookie: the protocol buffer `SessionToken` in base64url, without padding. The
    /// packages of all languages can import it.
    #[must_use]
    pub fn export(&self) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(self.to_wire().encode_to_vec())
    }

    /// Imports a session from the text of [`Session::export`]. An empty text starts a new session.
    ///
    /// # Errors
    /// [`RequestError::Invalid`](crate::RequestError::Invalid) if the text is not a session token.
    pub fn import(text: &str) -> Result<Self, Error> {
        let reason = "the text is not a session token; use the exported text, or an empty one for a new session";
        decode(text.trim()).map(Self::from_token).ok_or_else(|| Error::invalid(reason))
    }

    /// Returns the token for a request. The primary serves `session` reads of a group whose position is unknown.
    pub(crate) fn to_wire(&self) -> v1::SessionToken {
        v1::SessionToken::from(&*self.token.lock())
    }
}

/// Returns the groups with position 0.0. A local read or a commit has left their position unknown.
fn unknown_groups(token: &SessionToken) -> impl Iterator<Item = GroupId> {
    token.groups.iter().filter(|(_, position)| **position == LogPosition::default()).map(|(group, _)| *group)
}

fn decode(text: &str) -> Option<SessionToken> {
    if text.len() > TEXT_BYTES_MAX {
        return None;
    }
    let bytes = BASE64_URL_SAFE_NO_PAD.decode(text).ok()?;
    let token = v1::SessionToken::decode(&bytes[..]).ok()?;

    // Other bytes can happen to decode, as unknown fields.
    if !bytes.is_empty() && token.encoded_len() == 0 {
        return None;
    }
    Some(token.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::{DataId, Dot, MapVersion};

    #[test]
    fn a_session_is_exported_in_the_format_of_all_packages() {
        assert_eq!(Session::new().export(), "");
        assert_eq!(Session::import("").unwrap().token(), SessionToken::default());

        let mut token = SessionToken { map_version: MapVersion(9), ..SessionToken::default() };
        token.observe(GroupId(1), LogPosition::new(2, 10));
        assert_eq!(Session::from_token(token.clone()).export(), "CAkSCAgBEgQIAhAK");

        token.clocks.entry(GroupId(4)).or_default().observe(Dot { actor: DataId(7), counter: 3 });
        assert_eq!(Session::import(&Session::from_token(token.clone()).export()).unwrap().token(), token);
    }

    #[test]
    fn invalid_text_is_rejected() {
        for text in ["garbage", "1;9;1=2.10", "CAkSCAgBEgQI", "eAE", "CAk=", &"CAkI".repeat(TEXT_BYTES_MAX)] {
            assert_eq!(Session::import(text).unwrap_err().code(), "INVALID", "{text:.20}");
        }
    }
}
