//! The contents of a watch token, and how they follow splits and snapshots.

use crate::{
    Change, ChangeKind, Cursor, GroupCut, GroupId, LogPosition, MapVersion, Slot, SnapshotToken, Split, Version,
    WatchPosition,
};
use std::collections::{BTreeMap, BTreeSet};

/// State from which a watch can resume at any router: its progress in each group, and the newest cluster map seen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchState {
    /// Newest cluster map seen.
    pub map_version: MapVersion,
    /// Progress in every group that the watch covers.
    pub groups: BTreeMap<GroupId, WatchPosition>,
    /// The slot, if the token follows only one partition key. Such a token cannot resume a watch of other slots.
    pub slot: Option<Slot>,
    /// If the watch began at a snapshot: the transactions that the snapshot includes, although a group resolves them
    /// only after its position. Each is named by the version of its writes in that group.
    pub included: BTreeSet<(GroupId, Version)>,
}

impl WatchState {
    /// Returns the token for exactly the changes that a snapshot lacks in `groups`.
    #[must_use]
    pub fn after(snapshot: &SnapshotToken, groups: impl IntoIterator<Item = GroupId>) -> Self {
        let mut token = Self { map_version: snapshot.map_version, ..Self::default() };
        for (&group, cut) in groups.into_iter().filter_map(|group| snapshot.groups.get_key_value(&group)) {
            token.groups.insert(group, WatchPosition::at(Cursor::behind(cut.position)));
            token.included.extend(cut.committed.iter().map(|version| (group, *version)));
        }
        token
    }

    /// The inverse of [`Self::after`]. Returns `None` if the token lies within an entry or among the current values.
    #[must_use]
    pub fn to_snapshot(&self) -> Option<SnapshotToken> {
        let mut snapshot = SnapshotToken { map_version: self.map_version, ..SnapshotToken::default() };
        for (&group, at) in &self.groups {
            if at.cursor.part.is_some() || !at.loading.is_empty() {
                return None;
            }
            let committed = self.included.iter().filter(|(of, _)| *of == group).map(|(_, version)| *version).collect();
            snapshot.groups.insert(group, GroupCut { position: at.cursor.position, committed });
        }
        Some(snapshot)
    }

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

        // A snapshot can have a position in the child before the parent has settled the split.
        if self.groups.contains_key(&split.child) || slot.is_some_and(|slot| !split.slots.contains(slot)) {
            return vec![parent];
        }

        self.groups.insert(split.child, WatchPosition { cursor: Cursor::behind(split.position), loading });
        if slot.is_none() {
            return vec![parent, split.child];
        }
        self.groups.remove(&parent);
        vec![split.child]
    }

    /// Removes the changes of [`Self::included`] from whole entries of `group`, and returns whether there were any.
    /// The token forgets those transactions, so the caller must also advance it past the entries.
    pub fn drop_included(&mut self, group: GroupId, changes: &mut Vec<Change>) -> bool {
        let mut passed = BTreeSet::new();
        for change in changes.iter() {
            let version = match &change.kind {
                ChangeKind::Put(put) => put.version,
                ChangeKind::Delete { version } => *version,
                ChangeKind::Expire { .. } | ChangeKind::Renew { .. } => continue,
            };
            if self.included.remove(&(group, version)) {
                passed.extend(change.transaction);
            }
        }

        // This also drops the expiry of a value that the transaction has replaced, which has an older version.
        changes.retain(|change| change.transaction.is_none_or(|id| !passed.contains(&id)));
        !passed.is_empty()
    }

    /// Whether the watch has current values left to send.
    #[must_use]
    pub fn is_loading(&self) -> bool {
        self.groups.values().any(|position| !position.loading.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ReplicatedTime, SlotSet, TransactionId};
    use bytes::Bytes;

    fn behind(index: u64) -> Cursor {
        Cursor::behind(LogPosition::new(1, index))
    }

    /// The cursor after the split of [`pass_split`].
    fn settled() -> Cursor {
        Cursor::within(LogPosition::new(1, 12))
    }

    fn token_at(cursors: &[(u64, Cursor)]) -> WatchState {
        let groups = cursors.iter().map(|(group, cursor)| (GroupId(*group), WatchPosition::at(*cursor)));
        WatchState { groups: groups.collect(), ..WatchState::default() }
    }

    fn set(slots: &[u16]) -> SlotSet {
        slots.iter().copied().map(Slot).collect()
    }

    /// Group 1 has sealed the slots 2 and 3 for group 7 at index 10, and settles that at index 12.
    fn pass_split(token: &mut WatchState, slot: Option<u16>) -> Vec<GroupId> {
        let split = Split { child: GroupId(7), slots: set(&[2, 3]), position: LogPosition::new(1, 10) };
        token.pass_split(GroupId(1), settled().position, &split, slot.map(Slot))
    }

    #[test]
    fn a_watch_follows_the_child_from_the_seal_even_if_it_began_later() {
        for began in [5, 11] {
            let mut token = token_at(&[(1, behind(began)), (2, behind(4))]);
            assert_eq!(pass_split(&mut token, None), [GroupId(1), GroupId(7)]);
            assert_eq!(token, token_at(&[(1, settled()), (2, behind(4)), (7, behind(10))]));
        }
    }

    #[test]
    fn a_split_keeps_the_position_of_a_snapshot_in_the_child() {
        let mut token = token_at(&[(1, behind(11)), (7, behind(30))]);
        assert_eq!(pass_split(&mut token, None), [GroupId(1)]);
        assert_eq!(token, token_at(&[(1, settled()), (7, behind(30))]));
    }

    #[test]
    fn a_watch_of_one_slot_follows_only_its_owner() {
        for (slot, owner, cursor) in [(1, 1, settled()), (2, 7, behind(10))] {
            let mut token = token_at(&[(1, behind(5))]);
            assert_eq!(pass_split(&mut token, Some(slot)), [GroupId(owner)]);
            assert_eq!(token, token_at(&[(owner, cursor)]));
        }
    }

    #[test]
    fn both_halves_continue_the_load_after_the_same_key() {
        let mut token = WatchState::default();
        token.groups.entry(GroupId(1)).or_default().add_loading("k".into(), set(&[0, 1, 2, 3]));
        pass_split(&mut token, None);
        for (group, slots) in [(1, [0, 1]), (7, [2, 3])] {
            assert_eq!(token.groups[&GroupId(group)].loading, BTreeMap::from([(Bytes::from("k"), set(&slots))]));
        }
    }

    #[test]
    fn a_token_drops_all_changes_of_an_included_transaction_and_forgets_it_in_that_group() {
        let change = |transaction: Option<u64>, kind| Change {
            position: LogPosition::new(1, 6),
            ordinal: 0,
            time: ReplicatedTime(0),
            key: "k".into(),
            kind,
            transaction: transaction.map(|begun_at_ms| TransactionId { begun_at_ms, ..TransactionId::default() }),
            ends_entry: false,
        };
        let included = [(GroupId(1), Version(4)), (GroupId(2), Version(5))].into();
        let mut token = WatchState { included, ..WatchState::default() };
        let all = [
            change(Some(1), ChangeKind::Expire { version: Version(2) }),
            change(Some(1), ChangeKind::Delete { version: Version(4) }),
            change(Some(1), ChangeKind::Delete { version: Version(4) }),
            change(Some(2), ChangeKind::Delete { version: Version(5) }),
            change(None, ChangeKind::Expire { version: Version(4) }),
        ];

        let mut changes = all.to_vec();
        assert!(token.drop_included(GroupId(1), &mut changes));
        assert_eq!(changes, all[3..]);
        assert_eq!(token.included, BTreeSet::from([(GroupId(2), Version(5))]));
    }
}
