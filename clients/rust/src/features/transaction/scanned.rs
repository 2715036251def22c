//! The stored rows that the scans of one attempt have found in a keyspace.
//!
//! A scan asks the servers only for keys that no earlier scan has covered. Reading a range again thus costs nothing,
//! and counts towards no limit.

use bytes::Bytes;
use fulcrum_types::{Direction, KeyRange, VersionedValue};
use std::collections::BTreeMap;

/// Keys with their values.
pub(super) type Rows = Vec<(Bytes, VersionedValue)>;

/// What the scans of a keyspace have covered.
pub(super) struct ScannedRows {
    rows: BTreeMap<Bytes, VersionedValue>,
    /// The keys that no scan has covered, in ascending order.
    unread: Vec<KeyRange>,
}

impl Default for ScannedRows {
    fn default() -> Self {
        Self { rows: BTreeMap::new(), unread: vec![KeyRange::default()] }
    }
}

impl ScannedRows {
    /// Returns the first part of a range that no scan has covered.
    pub(super) fn first_unread(&self, range: &KeyRange, direction: Direction) -> Option<KeyRange> {
        let mut parts = direction.order(self.unread.iter()).map(|unread| unread.clone().intersect(range.clone()));
        parts.find(|part| !part.is_empty())
    }

    pub(super) fn covers(&self, key: &[u8]) -> bool {
        !self.unread.iter().any(|unread| unread.contains(key))
    }

    /// Adds all rows that a range has.
    pub(super) fn add(&mut self, covered: &KeyRange, rows: Rows) {
        for (key, row) in rows {
            self.rows.entry(key).or_insert(row);
        }

        // An empty bound leaves no keys on its side.
        let mut sides =
            vec![KeyRange::new(Bytes::new(), covered.start.clone()), KeyRange::new(covered.end.clone(), "")];
        sides.retain(|side| *side != KeyRange::default());
        let rest =
            self.unread.iter().flat_map(|unread| sides.iter().map(|side| side.clone().intersect(unread.clone())));
        self.unread = rest.filter(|part| !part.is_empty()).collect();
    }

    pub(super) fn rows_in(&self, range: &KeyRange) -> BTreeMap<Bytes, VersionedValue> {
        self.rows.range::<Bytes, _>(range.bounds()).map(|(key, row)| (key.clone(), row.clone())).collect()
    }
}
