//! The zones in which a keyspace may have replicas.

use crate::limits::MAX_ZONE_LIST_BYTES;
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

    /// Returns an entry that stands for none of these zones.
    #[must_use]
    pub fn unknown_entry(&self, zones: &BTreeSet<&str>) -> Option<&str> {
        self.0.iter().map(String::as_str).find(|entry| !zones.iter().any(|zone| matches(entry, zone)))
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
        if text.len() > MAX_ZONE_LIST_BYTES {
            let advice = "name several zones by their prefix, such as eu-*";
            return Err(InvalidInput(format!("use at most {MAX_ZONE_LIST_BYTES} bytes; {advice}")));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_allows_its_zones_and_those_with_its_prefixes() {
        let zones = [Some("eu"), Some("eu-a"), Some("us-a"), Some("us-ab"), None];
        let allowed = |list: &str| zones.map(|zone| list.parse::<ZoneList>().unwrap().allows(zone));
        assert_eq!(allowed("us-a, eu-*"), [false, true, true, false, false]);
        assert_eq!(allowed("*"), [true, true, true, true, false]);
        assert_eq!(allowed(""), [true; 5]);
    }

    #[test]
    fn a_list_has_one_spelling_and_malformed_ones_are_rejected() {
        assert_eq!("b, a*,b".parse::<ZoneList>().unwrap().to_string(), "a*,b");
        for text in [" ", "a,", "a,,b", "*-a", "a**", &"a".repeat(MAX_ZONE_LIST_BYTES + 1)] {
            assert!(text.parse::<ZoneList>().is_err(), "{text}");
        }
    }
}
