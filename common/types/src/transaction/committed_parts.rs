//! For `#[serde(with)]`: encodes the parts of a commit with the number of its first append.
//!
//! The released format has no field for that number. The part that has one is therefore listed twice, and its second
//! item holds the number in place of the version.

use super::CommittedPart;
use crate::Version;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Encodes the parts.
///
/// # Errors
/// Those of the serializer.
pub fn serialize<S: Serializer>(parts: &[CommittedPart], to: S) -> Result<S::Ok, S::Error> {
    let mut items = Vec::with_capacity(parts.len() + 1);
    for part in parts {
        items.push(*part);
        items.extend(part.first_appended.map(|number| CommittedPart::new(part.participant, Version(number))));
    }
    items.serialize(to)
}

/// Decodes the parts.
///
/// # Errors
/// Those of the deserializer.
pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<CommittedPart>, D::Error> {
    let mut parts = Vec::<CommittedPart>::deserialize(from)?;
    parts.dedup_by(|item, part| {
        let is_number = item.participant == part.participant;
        if is_number {
            part.first_appended = Some(item.version.0);
        }
        is_number
    });
    Ok(parts)
}
