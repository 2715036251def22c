//! Conversions of watch requests and responses.
//!
//! A watch that still loads current values has two fields for that in its position. `loading_slots` lists the last sent
//! key for each set of slots. `loading` is the lowest of these keys, and counts only if that list is empty.

use super::{Malformed, v1};
use crate::watch_token::WatchToken;
use fulcrum_types::{
    Change, ChangeKind, Cursor, GroupId, MapVersion, ReplicatedTime, Slot, SlotSet, Version, WatchPosition, WatchState,
};

impl From<WatchPosition> for v1::WatchPosition {
    fn from(position: WatchPosition) -> Self {
        let loading = position.loading.keys().next().cloned();
        let loading_slots =
            position.loading.into_iter().filter(|(_, slots)| !slots.is_empty()).map(|(through, slots)| {
                v1::watch_position::LoadingSlots { through, slots: slots.as_bytes().to_vec().into() }
            });

        Self {
            position: Some(position.cursor.position.into()),
            part: position.cursor.part,
            loading,
            loading_slots: loading_slots.collect(),
        }
    }
}

impl From<v1::WatchPosition> for WatchPosition {
    fn from(wire: v1::WatchPosition) -> Self {
        let mut position =
            Self::at(Cursor { position: wire.position.map(Into::into).unwrap_or_default(), part: wire.part });
        for loading in wire.loading_slots {
            position.add_loading(loading.through, SlotSet::from_bytes(&loading.slots).unwrap_or_default());
        }

        // A position that names no slots has only the field `loading`.
        if let Some(through) = wire.loading
            && position.loading.is_empty()
        {
            position.add_loading(through, SlotSet::EMPTY);
        }
        position
    }
}

impl From<WatchToken> for v1::WatchToken {
    fn from(WatchToken(token): WatchToken) -> Self {
        let included = token.included.into_iter();
        let included =
            included.map(|(group, version)| v1::watch_token::Included { group: group.0, version: version.0 });
        Self {
            map_version: token.map_version.0,
            groups: token.groups.into_iter().map(|(group, position)| (group.0, position.into())).collect(),
            slot: token.slot.map(|slot| slot.0.into()),
            included: included.collect(),
        }
    }
}

impl From<v1::WatchToken> for WatchToken {
    fn from(wire: v1::WatchToken) -> Self {
        let included = wire.included.into_iter().map(|wire| (GroupId(wire.group), Version(wire.version)));
        Self(WatchState {
            map_version: MapVersion(wire.map_version),
            groups: wire.groups.into_iter().map(|(group, position)| (GroupId(group), position.into())).collect(),
            slot: wire.slot.map(|slot| Slot(u16::try_from(slot).unwrap_or(u16::MAX))),
            included: included.collect(),
        })
    }
}

impl From<Change> for v1::Change {
    fn from(change: Change) -> Self {
        use v1::change::Kind;
        let kind = match change.kind {
            ChangeKind::Put(value) => Kind::Put(value.into()),
            ChangeKind::Delete { version } => Kind::Deleted(version.0),
            ChangeKind::Expire { version } => Kind::Expired(version.0),
            ChangeKind::Renew { version, expires_at_ms } => {
                Kind::Renewed(v1::Value { version: version.0, expires_at_ms, ..v1::Value::default() })
            }
        };

        Self {
            position: Some(change.position.into()),
            ordinal: change.ordinal,
            time_ms: change.time.0,
            key: change.key,
            kind: Some(kind),
            transaction: change.transaction.map(Into::into),
            ends_entry: change.ends_entry,
        }
    }
}

impl TryFrom<v1::Change> for Change {
    type Error = Malformed;

    fn try_from(wire: v1::Change) -> Result<Self, Malformed> {
        use v1::change::Kind;
        let kind = match wire.kind.ok_or_else(|| Malformed::missing("change.kind"))? {
            Kind::Put(value) => ChangeKind::Put(value.into()),
            Kind::Deleted(version) => ChangeKind::Delete { version: Version(version) },
            Kind::Expired(version) => ChangeKind::Expire { version: Version(version) },
            Kind::Renewed(value) => {
                ChangeKind::Renew { version: Version(value.version), expires_at_ms: value.expires_at_ms }
            }
        };

        Ok(Self {
            position: wire.position.ok_or_else(|| Malformed::missing("change.position"))?.into(),
            ordinal: wire.ordinal,
            time: ReplicatedTime(wire.time_ms),
            key: wire.key,
            kind,
            transaction: wire.transaction.map(Into::into),
            ends_entry: wire.ends_entry,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use fulcrum_types::{LogPosition, TransactionId, VersionedValue};

    fn position(index: u64) -> LogPosition {
        LogPosition::new(3, index)
    }

    fn changes() -> Vec<Change> {
        let kinds = [
            ChangeKind::Put(VersionedValue { value: Bytes::from_static(b"v"), version: Version(7), expires_at_ms: 9 }),
            ChangeKind::Delete { version: Version(7) },
            ChangeKind::Expire { version: Version(4) },
            ChangeKind::Renew { version: Version(4), expires_at_ms: 9 },
        ];
        let made = (0..).zip(kinds).map(|(ordinal, kind)| Change {
            position: position(7),
            ordinal,
            time: ReplicatedTime(99),
            key: Bytes::from_static(b"k"),
            kind,
            transaction: (ordinal > 0).then_some(TransactionId::new(1, 2, 3)),
            ends_entry: ordinal == 2,
        });
        made.collect()
    }

    #[test]
    fn a_token_survives_a_round_trip() {
        let positions = [
            WatchPosition::default(),
            WatchPosition {
                cursor: Cursor { position: position(7), part: Some(2) },
                loading: [(Bytes::new(), SlotSet::EMPTY)].into(),
            },
            WatchPosition {
                cursor: Cursor::within(position(8)),
                loading: [(Bytes::from_static(b"k"), SlotSet::ALL)].into(),
            },
        ];
        let token = WatchToken(WatchState {
            map_version: MapVersion(5),
            groups: (1..).map(GroupId).zip(positions).collect(),
            slot: Some(Slot(0)),
            included: [(GroupId(2), Version(6))].into(),
        });
        assert_eq!(WatchToken::from(v1::WatchToken::from(token.clone())), token);
    }

    #[test]
    fn changes_survive_a_round_trip() {
        for change in changes() {
            assert_eq!(v1::Change::from(change.clone()).try_into(), Ok(change));
        }
    }

    #[test]
    fn a_change_without_a_kind_is_malformed() {
        let wire = v1::Change::default();
        assert!(Change::try_from(wire).unwrap_err().0.contains("change.kind"));
    }
}
