//! Sessions: clients read their own writes and never see older data than before, on any replica.

use fulcrum_api::wire::v1;
use fulcrum_types::{DataId, Dot, GroupId, LogPosition, MapVersion, Receipt, SessionToken};
use parking_lot::Mutex;
use std::sync::Arc;

/// The beginning of an exported session: the version of its format.
const FORMAT_PREFIX: &str = "1;";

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

/// The text is not an exported session.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("'{0}' is not an exported session; use the text that `Session::export` returned")]
pub struct NotASession(String);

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
        self.token.lock().merge(token);
    }

    /// Adds the position or the clock in a receipt.
    pub fn observe(&self, receipt: &Receipt) {
        self.token.lock().observe_receipt(receipt);
    }

    /// Exports the session as one line of text: `1;<map version>;<group>=<epoch>.<index>,...`. A leaderless group
    /// has an entry `<group>=<actor>:<counter>` for each actor of its clock.
    #[must_use]
    pub fn export(&self) -> String {
        let token = self.token.lock();

        let mut entries = Vec::new();
        for (group, position) in &token.groups {
            entries.push(format!("{}={}.{}", group.0, position.epoch.0, position.index.0));
        }
        for (group, clock) in &token.clocks {
            entries.extend(clock.iter().map(|dot| format!("{}={}:{}", group.0, dot.actor.0, dot.counter)));
        }

        format!("{FORMAT_PREFIX}{};{}", token.map_version.0, entries.join(","))
    }

    /// Imports a session from the text of [`Session::export`].
    ///
    /// # Errors
    /// The text is not an exported session.
    pub fn import(text: &str) -> Result<Self, NotASession> {
        parse(text).map(Self::from_token).ok_or_else(|| NotASession(text.to_owned()))
    }

    pub(crate) fn to_wire(&self) -> v1::SessionToken {
        v1::SessionToken::from(&*self.token.lock())
    }
}

fn parse(text: &str) -> Option<SessionToken> {
    let (map_version, entries) = text.trim().strip_prefix(FORMAT_PREFIX)?.split_once(';')?;
    let mut token = SessionToken { map_version: MapVersion(map_version.parse().ok()?), ..SessionToken::default() };

    for entry in entries.split(',').filter(|entry| !entry.is_empty()) {
        let (group, position) = entry.split_once('=')?;
        let group = GroupId(group.parse().ok()?);
        match parse_dot(position) {
            Some(dot) => {
                token.clocks.entry(group).or_default().observe(dot);
            }
            None => token.observe(group, parse_position(position)?),
        }
    }
    Some(token)
}

/// Parses `<actor>:<counter>`.
fn parse_dot(text: &str) -> Option<Dot> {
    let (actor, counter) = text.split_once(':')?;
    Some(Dot { actor: DataId(actor.parse().ok()?), counter: counter.parse().ok()? })
}

/// Parses `<epoch>.<index>`.
fn parse_position(text: &str) -> Option<LogPosition> {
    let (epoch, index) = text.split_once('.')?;
    Some(LogPosition::new(epoch.parse::<u64>().ok()?, index.parse::<u64>().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exported_session_can_be_imported() {
        let session = Session::new();
        assert_eq!(Session::import(&session.export()).unwrap().token(), session.token());
        let mut token = SessionToken { map_version: MapVersion(9), ..SessionToken::default() };
        for group in 1..4 {
            let position = LogPosition::new(2, group * 10);
            token.observe(GroupId(group), position);
        }
        session.merge(&token);
        assert_eq!(session.export(), "1;9;1=2.10,2=2.20,3=2.30");
        assert_eq!(Session::import(&session.export()).unwrap().token(), token);
    }

    #[test]
    fn an_exported_session_keeps_the_clocks_of_leaderless_groups() {
        let text = "1;9;1=2.10,4=7:3,4=8:1,5=7:2";
        let session = Session::import(text).unwrap();
        assert_eq!(session.token().clocks[&GroupId(4)].get(DataId(7)), 3);
        assert_eq!(session.export(), text);
    }

    #[test]
    fn invalid_text_is_rejected() {
        for text in ["", "1;", "2;1;", "1;x;", "1;1;a=1.1", "1;1;1=1", "1;1;1=1.1.1", "1;1;=,", "1;1;1=1:"] {
            assert!(Session::import(text).is_err(), "{text:?}");
        }
    }
}
