//! The zones in which a keyspace may have replicas.

use fulcrum_types::InvalidInput;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

/// The value of the keyspace option `zones`, such as `eu-a,eu-b` or `eu-*`.
///
/// An entry that ends in `*` stands for all zones with that prefix, also for later ones. The empty list allows all
/// nodes, even those without a zone.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ZoneList(BTreeSet<String>);

impl ZoneList {
    /// Whether the list is empty, so that it allows all nodes.
    #[must_use]
    pub fn is_any(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a node in this zone may get replicas.
    #[must_use]
    pub fn allows(&self, zone: Option<&str>) -> bool {
        self.is_any() || zone.is_some_and(|zone| self.0.iter().any(|entry| matches(entry, zone)))
    }
}

fn matches(entry: &str, zone: &str) -> bool {
    match entry.strip_suffix('*') {
        Some(prefix) => zone.starts_with(prefix),
        None => entry == zone,
    }
}

impl FromStr for ZoneList {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<Self, InvalidInput> {
        if text.is_empty() {
            return Ok(Self::default());
        }

        let entries: BTreeSet<String> = text.split(',').map(|entry| entry.trim().to_owned()).collect();
        let is_valid = |entry: &String| !entry.is_empty() && !entry.strip_suffix('*').unwrap_or(entry).contains('*');
        if !entries.iter().all(is_valid) {
            return Err(InvalidInput::new("separate the zones by commas, and use * only at the end of one"));
        }
        Ok(Self(entries))
    }
}

impl fmt::Display for ZoneList {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&Vec::from_iter(self.0.iter().map(String::as_str)).join(","))
    }
}
