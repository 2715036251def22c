//! Watch requests to one group, and the changes that they return in log order.
//!
//! A watch is a cursor over a group's log. The cursor also advances over entries that did not change a selected key. A
//! watch that receives no changes therefore still learns up to which log position its keys are unchanged.
//!
//! A watch can first **load** the current values, page by page in key order. Its progress has three levels:
//!
//! - A [`Cursor`] is a place in one group's log.
//! - A [`WatchPosition`] adds how far the load has come in that group.
//! - A [`WatchToken`] has the positions of all groups. `w1;7;3=2.40` means map version 7, and index 40 of epoch 2 in
//!   group 3.

mod index;

pub use index::{KeyFilter, SelectionHash, SelectionIndex};

use crate::entry::LogPosition;
use crate::ids::{GroupId, MapVersion, Slot};
use crate::range::KeyRange;
use crate::slots::SlotSet;
use crate::split::Split;
use crate::time::ReplicatedTime;
use crate::write::{Version, VersionedValue};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

/// The keys that a watch selects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Selection {
    /// All keys of the keyspace.
    #[default]
    All,
    /// Keys with this prefix.
    Prefix(Bytes),
    /// One key.
    Key(Bytes),
    /// The keys of many watches, and rarely another key. Routers poll with it.
    Filter(Box<KeyFilter>),
}

impl Selection {
    /// The range of the selected keys.
    #[must_use]
    pub fn range(&self) -> KeyRange {
        match self {
            Selection::All | Selection::Filter(_) => KeyRange::default(),
            Selection::Prefix(prefix) => KeyRange::prefix(prefix),
            Selection::Key(key) => KeyRange::key(key),
        }
    }

    /// Whether the selection contains the key.
    #[must_use]
    pub fn matches(&self, key: &[u8]) -> bool {
        match self {
            Selection::All => true,
            Selection::Prefix(prefix) => key.starts_with(prefix),
            Selection::Key(wanted) => key == wanted.as_ref(),
            Selection::Filter(filter) => filter.matches(key),
        }
    }
}

/// Position of a watch in a group's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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

    /// A cursor after the split that an entry settles, if there is one, and before its changes of keys.
    #[must_use]
    pub const fn within(position: LogPosition) -> Self {
        Self { position, part: Some(0) }
    }
}

/// The kind of a change to a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeKind {
    /// The key was set.
    Put(VersionedValue),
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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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

impl Change {
    /// The size of the key and the value.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match &self.kind {
            ChangeKind::Put(put) => self.key.len() + put.value.len(),
            ChangeKind::Delete { .. } | ChangeKind::Expire { .. } => self.key.len(),
        }
    }
}

/// Progress of a watch in one group: its position in the log and, if the watch requested the initial state, how much of
/// that state was sent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchPosition {
    /// Position in the log.
    pub cursor: Cursor,
    /// The slots whose initial state is incomplete, by the key through which the watch has sent that state. The key is
    /// empty before the first page. For later keys of these slots, the watch reports no changes until it has sent their
    /// initial state.
    ///
    /// The map is empty if loading is complete or was not requested. An empty set comes from a token that names no
    /// slots, and stands for all slots of the group.
    pub loading: BTreeMap<Bytes, SlotSet>,
}

impl WatchPosition {
    /// A position with nothing to load.
    #[must_use]
    pub const fn at(cursor: Cursor) -> Self {
        Self { cursor, loading: BTreeMap::new() }
    }

    /// Whether the watch reports changes of `key`, which is in `slot`.
    #[must_use]
    pub fn has_loaded(&self, key: &[u8], slot: Slot) -> bool {
        self.loading.iter().all(|(through, slots)| key <= through.as_ref() || !slots.contains(slot))
    }

    /// Records that the initial state of `slots` was sent through the key `through`.
    pub fn add_loading(&mut self, through: Bytes, slots: SlotSet) {
        let known = self.loading.entry(through).or_default();
        *known = *known | slots;
    }

    /// Removes `slots` from [`Self::loading`], and returns the removed part.
    pub fn take_loading(&mut self, slots: SlotSet) -> BTreeMap<Bytes, SlotSet> {
        let mut taken = BTreeMap::new();
        self.loading.retain(|through, loading| {
            if !(*loading & slots).is_empty() {
                taken.insert(through.clone(), *loading & slots);
            }
            *loading = *loading - slots;
            !loading.is_empty()
        });
        taken
    }
}

/// State from which a watch can resume at any router: its progress in each group, and the newest cluster map seen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchToken {
    /// Newest cluster map seen.
    pub map_version: MapVersion,
    /// Progress in every group that the watch covers.
    pub groups: BTreeMap<GroupId, WatchPosition>,
    /// The slot, if the token follows only one partition key. Such a token cannot resume a watch of other slots.
    pub slot: Option<Slot>,
}

impl WatchToken {
    /// Passes the entry of `parent` that has settled a split, and follows the child from the start of its log. The
    /// slots keep their progress of the initial load, so the token still follows each key in exactly one group.
    ///
    /// `slot` is set if the watch selects one partition key. It then needs only one of the two groups.
    /// Returns the groups in which the watch continues.
    pub fn pass_split(
        &mut self,
        parent: GroupId,
        entry: LogPosition,
        split: &Split,
        slot: Option<Slot>,
    ) -> Vec<GroupId> {
        let position = self.groups.entry(parent).or_default();
        position.cursor = Cursor::within(entry);
        let loading = position.take_loading(split.slots);
        if slot.is_some_and(|slot| !split.slots.contains(slot)) {
            return vec![parent];
        }

        self.groups.insert(split.child, WatchPosition { cursor: Cursor::behind(split.position), loading });
        if slot.is_none() {
            return vec![parent, split.child];
        }
        self.groups.remove(&parent);
        vec![split.child]
    }

    /// Whether the watch has current values left to send.
    #[must_use]
    pub fn is_loading(&self) -> bool {
        self.groups.values().any(|position| !position.loading.is_empty())
    }
}

/// Error for text that is not a watch token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotAToken(String);

impl fmt::Display for NotAToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "'{}' is not a watch token; use a token that `watch` returned", self.0)
    }
}

impl std::error::Error for NotAToken {}

/// Formats the token without spaces: `w1;<map version>;<group>=<epoch>.<index>[+<part>][~<key>:<slots>]...,...`.
/// `<part>` is [`Cursor::part`]. `<key>` and `<slots>` are an entry of [`WatchPosition::loading`] in hexadecimal. The
/// token of one partition key ends with `;<slot>`.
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
            for (through, slots) in &position.loading {
                write!(f, "~{}", hex::encode(through))?;
                if !slots.is_empty() {
                    write!(f, ":{}", hex::encode(slots.as_bytes()))?;
                }
            }
        }

        if let Some(slot) = self.slot {
            write!(f, ";{}", slot.0)?;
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

/// Parses the output of `Display`.
fn parse(text: &str) -> Option<WatchToken> {
    let (map_version, groups) = text.strip_prefix("w1;")?.split_once(';')?;
    let (groups, slot) = match groups.split_once(';') {
        Some((groups, slot)) => (groups, Some(Slot(slot.parse().ok()?))),
        None => (groups, None),
    };

    let groups = groups.split(',').filter(|group| !group.is_empty());
    Some(WatchToken {
        map_version: MapVersion(map_version.parse().ok()?),
        groups: groups.map(parse_group).collect::<Option<_>>()?,
        slot,
    })
}

/// Parses `<group>=<epoch>.<index>[+<part>][~<key>:<slots>]...`.
fn parse_group(text: &str) -> Option<(GroupId, WatchPosition)> {
    let (group, position) = text.split_once('=')?;
    let mut parts = position.split('~');
    let position = parts.next()?;
    let loading = parts.map(parse_loading).collect::<Option<_>>()?;

    let (position, part) = match position.split_once('+') {
        Some((position, part)) => (position, Some(part.parse().ok()?)),
        None => (position, None),
    };
    let (epoch, index) = position.split_once('.')?;
    let position = LogPosition::new(epoch.parse::<u64>().ok()?, index.parse::<u64>().ok()?);
    let cursor = Cursor { position, part };
    Some((GroupId(group.parse().ok()?), WatchPosition { cursor, loading }))
}

/// Parses `<key>[:<slots>]`.
fn parse_loading(text: &str) -> Option<(Bytes, SlotSet)> {
    match text.split_once(':') {
        Some((through, slots)) => Some((from_hex(through)?, SlotSet::from_bytes(&from_hex(slots)?)?)),
        None => Some((from_hex(text)?, SlotSet::EMPTY)),
    }
}

fn from_hex(text: &str) -> Option<Bytes> {
    hex::decode(text).ok().map(Bytes::from)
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
            loading: loading.map(|through| (through, SlotSet::EMPTY)).into_iter().collect(),
        });
        let mut token =
            WatchToken { map_version: MapVersion(9), groups: (1..).map(GroupId).zip(positions).collect(), slot: None };
        let text = token.to_string();
        assert_eq!(text, "w1;9;1=3.70,2=3.70+2,3=3.70~,4=3.70+0~6b6579ff");
        assert_eq!(text.parse(), Ok(token.clone()));
        token.slot = Some(Slot(9));
        let loading = token.groups.entry(GroupId(5)).or_default();
        loading.add_loading(Bytes::new(), [Slot(9)].into_iter().collect());
        loading.add_loading(Bytes::from_static(b"k"), [Slot(1023)].into_iter().collect());
        assert_eq!(token.to_string().parse(), Ok(token));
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
            "w1;1;1=2.3~6b:ff",
            "w1;x;",
        ] {
            assert!(bad.parse::<WatchToken>().is_err(), "{bad}");
        }
    }

    fn set(slots: &[u16]) -> SlotSet {
        slots.iter().copied().map(Slot).collect()
    }

    /// Group 1 has sealed the slots 2 and 3 for group 7 at index 10, and settles that at index 12.
    fn pass_split(token: &mut WatchToken, slot: Option<u16>) -> Vec<GroupId> {
        let split = Split { child: GroupId(7), slots: set(&[2, 3]), position: LogPosition::new(1, 10) };
        token.pass_split(GroupId(1), LogPosition::new(1, 12), &split, slot.map(Slot))
    }

    #[test]
    fn a_watch_follows_the_child_from_the_seal_even_if_it_began_later() {
        for before in ["w1;0;1=1.5,2=4.4", "w1;0;1=1.11,2=4.4"] {
            let mut token = before.parse().unwrap();
            assert_eq!(pass_split(&mut token, None), [GroupId(1), GroupId(7)]);
            assert_eq!(token.to_string(), "w1;0;1=1.12+0,2=4.4,7=1.10");
        }
    }

    #[test]
    fn a_watch_of_one_slot_follows_only_its_owner() {
        for (slot, owner, after) in [(1, 1, "w1;0;1=1.12+0"), (2, 7, "w1;0;7=1.10")] {
            let mut token = "w1;0;1=1.5".parse().unwrap();
            assert_eq!(pass_split(&mut token, Some(slot)), [GroupId(owner)]);
            assert_eq!(token.to_string(), after);
        }
    }

    #[test]
    fn both_halves_continue_the_load_after_the_same_key() {
        let mut token = WatchToken::default();
        token.groups.entry(GroupId(1)).or_default().add_loading("k".into(), set(&[0, 1, 2, 3]));
        pass_split(&mut token, None);
        for (group, slots) in [(1, [0, 1]), (7, [2, 3])] {
            assert_eq!(token.groups[&GroupId(group)].loading, BTreeMap::from([(Bytes::from("k"), set(&slots))]));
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
