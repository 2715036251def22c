//! Watch requests to one group, and the changes that they return in log order.
//!
//! A watch is a cursor over a group's log. The cursor also advances over entries that did not change a selected key. A
//! watch that receives no changes therefore still learns up to which log position its keys are unchanged.

use crate::entry::LogPosition;
use crate::ids::{GroupId, MapVersion};
use crate::operation::{Version, Versioned};
use crate::time::ReplicatedTime;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

/// The keys that a watch selects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Selection {
    /// All keys of the keyspace.
    #[default]
    All,
    /// Keys with this prefix.
    Prefix(Bytes),
    /// One key.
    Key(Bytes),
}

impl Selection {
    /// Whether the selection contains the key.
    #[must_use]
    pub fn matches(&self, key: &[u8]) -> bool {
        match self {
            Selection::All => true,
            Selection::Prefix(prefix) => key.starts_with(prefix),
            Selection::Key(wanted) => key == wanted.as_ref(),
        }
    }
}

/// Position of a watch in a group's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cursor {
    /// The last entry that the watch has reached. `part` says whether all changes of that entry were reported.
    pub position: LogPosition,
    /// How many changes of the entry at `position` were reported. `None` means all. An entry can hold many changes, and
    /// a watch can stop between two of them.
    pub part: Option<u32>,
}

impl Cursor {
    /// A cursor after all changes of an entry.
    #[must_use]
    pub const fn behind(position: LogPosition) -> Self {
        Self { position, part: None }
    }
}

/// The kind of a change to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    /// The key was set.
    Put(Versioned),
    /// The key was deleted. It had a value before.
    Delete {
        /// Version of the tombstone.
        version: Version,
    },
    /// The value's time to live ended.
    Expire {
        /// Version of the expired value.
        version: Version,
    },
}

/// One change made by an applied log entry. The same on every replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// Position of the entry.
    pub position: LogPosition,
    /// Number of this change within the entry, starting from 0.
    pub ordinal: u32,
    /// The entry's replicated time.
    pub time: ReplicatedTime,
    /// The key.
    pub key: Bytes,
    /// The kind of change.
    pub kind: ChangeKind,
}

/// Progress of a watch in one group: its position in the log and, if the watch requested the initial state, how much of
/// that state was sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchPosition {
    /// Position in the log.
    pub cursor: Cursor,
    /// The last key that the watch has sent while loading the initial state. Empty if it has sent no key yet. `None` if
    /// loading is complete or was not requested. For keys that sort after this key, the watch reports no changes until
    /// it has sent their initial state.
    pub loading: Option<Bytes>,
}

/// State from which a watch can resume at any router: its progress in each group, and the newest cluster map seen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchToken {
    /// Newest cluster map seen.
    pub map_version: MapVersion,
    /// Progress in every group that the watch covers.
    pub groups: BTreeMap<GroupId, WatchPosition>,
}

/// Error for text that is not a watch token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotAToken(String);

impl fmt::Display for NotAToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "'{}' is not a watch token; use a token that `watch` returned",
            self.0
        )
    }
}

impl std::error::Error for NotAToken {}

/// Formats the token without spaces: `w1;<map version>;<group>=<epoch>.<index>[+<part>][~<key>],...`. `<part>` is
/// [`Cursor::part`]. `<key>` is [`WatchPosition::loading`] in hexadecimal.
impl fmt::Display for WatchToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "w1;{};", self.map_version.0)?;
        for (at, (group, position)) in self.groups.iter().enumerate() {
            let comma = if at == 0 { "" } else { "," };
            let LogPosition { epoch, index } = position.cursor.position;
            write!(f, "{comma}{}={}.{}", group.0, epoch.0, index.0)?;
            if let Some(part) = position.cursor.part {
                write!(f, "+{part}")?;
            }
            if let Some(loading) = &position.loading {
                f.write_str("~")?;
                loading.iter().try_for_each(|byte| write!(f, "{byte:02x}"))?;
            }
        }
        Ok(())
    }
}

impl FromStr for WatchToken {
    type Err = NotAToken;

    fn from_str(text: &str) -> Result<Self, NotAToken> {
        parse(text.trim()).ok_or_else(|| NotAToken(text.to_owned()))
    }
}

fn parse(text: &str) -> Option<WatchToken> {
    let (map_version, groups) = text.strip_prefix("w1;")?.split_once(';')?;
    let groups = groups.split(',').filter(|group| !group.is_empty());
    Some(WatchToken {
        map_version: MapVersion(map_version.parse().ok()?),
        groups: groups.map(parse_group).collect::<Option<_>>()?,
    })
}

fn parse_group(text: &str) -> Option<(GroupId, WatchPosition)> {
    let (group, position) = text.split_once('=')?;
    let (position, loading) = match position.split_once('~') {
        Some((position, loading)) => (position, Some(from_hex(loading)?)),
        None => (position, None),
    };
    let (position, part) = match position.split_once('+') {
        Some((position, part)) => (position, Some(part.parse().ok()?)),
        None => (position, None),
    };
    let (epoch, index) = position.split_once('.')?;
    let position = LogPosition::new(epoch.parse::<u64>().ok()?, index.parse::<u64>().ok()?);
    let cursor = Cursor { position, part };
    Some((GroupId(group.parse().ok()?), WatchPosition { cursor, loading }))
}

fn from_hex(text: &str) -> Option<Bytes> {
    let digits: Vec<u32> = text.chars().map(|digit| digit.to_digit(16)).collect::<Option<_>>()?;
    let bytes = digits.chunks(2).map(|pair| match pair {
        [high, low] => u8::try_from(high * 16 + low).ok(),
        _ => None,
    });
    bytes.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_survives_a_round_trip_as_text() {
        let position = LogPosition::new(3, 70);
        let positions = [
            (None, None),
            (Some(2), None),
            (None, Some(Bytes::new())),
            (Some(0), Some(Bytes::from_static(b"key\xff"))),
        ];
        let positions = positions.map(|(part, loading)| WatchPosition {
            cursor: Cursor { position, part },
            loading,
        });
        let token = WatchToken {
            map_version: MapVersion(9),
            groups: (1..).map(GroupId).zip(positions).collect(),
        };
        let text = token.to_string();
        assert_eq!(text, "w1;9;1=3.70,2=3.70+2,3=3.70~,4=3.70+0~6b6579ff");
        assert_eq!(text.parse(), Ok(token));
        let empty = WatchToken::default();
        assert_eq!(empty.to_string().parse(), Ok(empty));
        for bad in [
            "",
            "w1;",
            "1;1;",
            "w1;1;1",
            "w1;1;1=2",
            "w1;1;1=2.3+",
            "w1;1;1=2.3~f",
            "w1;1;1=2.3~zz",
            "w1;x;",
        ] {
            assert!(bad.parse::<WatchToken>().is_err(), "{bad}");
        }
    }

    #[test]
    fn a_selection_contains_only_its_keys() {
        let prefix = Selection::Prefix(Bytes::from_static(b"a/"));
        assert!(prefix.matches(b"a/1") && prefix.matches(b"a/") && !prefix.matches(b"a"));
        let key = Selection::Key(Bytes::from_static(b"a"));
        assert!(key.matches(b"a") && !key.matches(b"a/"));
        assert!(Selection::All.matches(b""));
    }
}
