//! Version bases. The version of a write is the index of its entry plus the base that applies at that index.
//!
//! A restore raises the base, so that the versions of a key never go back. A child continues the indexes and the bases
//! of its parent.
//!
//! Versions must stay below [`Version::bound_at`] of the current time, because a restore starts there.
//!
//! For example, a group at index 100 must exceed version 5,000. It adds a base of 4,900 plus a margin, which
//! applies from index 100 on. Earlier entries keep their versions.

use fulcrum_types::{Index, ReplicatedTime, Version};
use serde::{Deserialize, Serialize};

/// Least and most by which the base rises more than it must. The later batches of a restore then rarely need
/// another row. Within this range, the margin ends at the bound of the current time.
const MARGIN_MIN: u64 = 1_000;
const MARGIN_MAX: u64 = 1_000_000;
/// No request raises the base above this value, so that versions never overflow.
const RESTORED_VERSION_MAX: Version = Version(1 << 62);

/// The version bases of a group, each with the first index at which it applies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionBases(Vec<(Index, u64)>);

impl VersionBases {
    /// The version of the writes in the entry at `index`.
    #[must_use]
    pub fn version_at(&self, index: Index) -> Version {
        let row = self.0.iter().rev().find(|(first, _)| *first <= index);
        Version(index.0.saturating_add(row.map_or(0, |(_, base)| *base)))
    }

    /// Each base with the first index at which it applies, oldest first.
    pub fn rows(&self) -> impl Iterator<Item = (Index, u64)> {
        self.0.iter().copied()
    }

    /// Whether every version equals the index of its entry.
    #[must_use]
    pub fn versions_equal_indexes(&self) -> bool {
        self.0.is_empty()
    }

    /// Sets the base of the first entry, unless the group has stored its bases.
    pub(super) fn start_at(&mut self, base: u64) {
        if self.0.is_empty() && base > 0 {
            self.0.push((Index::ZERO, base));
        }
    }

    /// Makes the versions at `index` and later higher than `highest_used`. Returns whether a base was added.
    pub(super) fn raise_above(&mut self, index: Index, highest_used: Version, now: ReplicatedTime) -> bool {
        let highest_used = highest_used.min(RESTORED_VERSION_MAX);
        let is_too_low = self.version_at(index) <= highest_used;
        if is_too_low {
            let room = Version::bound_at(now.0).0.saturating_sub(highest_used.0);
            let margin = room.clamp(MARGIN_MIN, MARGIN_MAX);
            self.0.push((index, (highest_used.0 - index.0).saturating_add(margin)));
        }
        is_too_low
    }
}
