//! Version bases. The version of a write is the index of its entry plus the base that applies at that index.
//!
//! Keys that arrive from another group can have versions above this group's indexes. A slot move therefore raises the
//! base, so that the versions of a key never go back.

use bytes::BytesMut;
use fulcrum_common::record::{Decoder, Malformed, get_list, put_list, put_varint};
use fulcrum_types::{Index, Version};

/// A move raises the base by this much more than it must. The later batches of the same move then rarely need
/// another row.
const MARGIN: u64 = 1_000_000;

/// The version bases of a group, each with the first index at which it applies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VersionBases(Vec<(Index, u64)>);

impl VersionBases {
    /// The version of the writes in the entry at `index`.
    #[must_use]
    pub fn version_at(&self, index: Index) -> Version {
        let row = self.0.iter().rev().find(|(first, _)| *first <= index);
        Version(index.0.saturating_add(row.map_or(0, |(_, base)| *base)))
    }

    /// Makes the versions at `index` and later higher than `floor`.
    pub(super) fn raise_above(&mut self, index: Index, floor: Version) {
        if self.version_at(index) <= floor {
            self.0.push((index, (floor.0 - index.0).saturating_add(MARGIN)));
        }
    }

    pub(super) fn put(&self, buffer: &mut BytesMut) {
        put_list(buffer, &self.0, |buffer, (first, base)| {
            put_varint(buffer, first.0);
            put_varint(buffer, *base);
        });
    }

    pub(super) fn get(decoder: &mut Decoder) -> Result<Self, Malformed> {
        get_list(decoder, |decoder| Ok((Index(decoder.varint()?), decoder.varint()?))).map(Self)
    }
}
