//! Reads backups of format 5, which the builds before release 0.1.0 wrote. Their data files are those of today.
//!
//! | format 5 lacks | the reader takes |
//! | --- | --- |
//! | sequences | 0. Its moments then sort by their times, and before every moment of a later format |
//! | the size of the data files in the name of an increment | their size in the listing |
//! | the lists of older keyspaces | its leaderless keyspaces, which only the full backup saves |

use super::chain::{Link, listed_data_bytes};
use super::increment::{Increment, IncrementName};
use super::manifest::{KeyspaceEntry, Manifest, Moment, OlderKeyspace};
use super::storage::Listing;
use serde_json::{Map, Value, json};

/// The number in its manifests.
pub(super) const FORMAT: u32 = 5;

pub(super) fn decode_manifest(text: &[u8]) -> serde_json::Result<Manifest> {
    let mut fields: Map<String, Value> = serde_json::from_slice(text)?;
    fields.insert("sequence".into(), json!(0));
    fields.insert("older".into(), json!([]));
    let mut manifest: Manifest = serde_json::from_value(fields.into())?;

    // An idle increment stands for its full backup, but does not show that a leaderless keyspace is unchanged.
    if manifest.continuous.is_some() {
        manifest.older = leaderless(&manifest, &manifest.keyspaces);
    }
    Ok(manifest)
}

/// The result lists no older keyspace until [`add_older`] has run.
pub(super) fn decode_increment(text: &str) -> serde_json::Result<Increment> {
    let mut fields: Map<String, Value> = serde_json::from_str(text)?;
    fields.insert("older".into(), json!([]));
    serde_json::from_value(fields.into())
}

/// Enters the older keyspaces in each increment of a path that begins at the full backup.
pub(super) fn add_older(manifest: &Manifest, path: &mut [Link]) {
    let mut older = manifest.older.clone();
    for (_, increment) in path {
        if let Some(keyspaces) = &increment.keyspaces {
            older = leaderless(manifest, keyspaces);
        }
        increment.older.clone_from(&older);
    }
}

/// Returns the leaderless ones of `keyspaces`. The chain has no data of those that its full backup lacks.
fn leaderless(manifest: &Manifest, keyspaces: &[KeyspaceEntry]) -> Vec<OlderKeyspace> {
    let older = |keyspace: &KeyspaceEntry| {
        let is_saved = manifest.keyspaces.iter().any(|saved| saved.id == keyspace.id && saved.name == keyspace.name);
        OlderKeyspace { id: keyspace.id, name: keyspace.name.clone(), moment: is_saved.then(|| Moment::of(manifest)) }
    };
    keyspaces.iter().filter(|keyspace| keyspace.is_leaderless()).map(older).collect()
}

/// Returns the name of an increment's description: `TIME-ID_TIME-ID`, for its moment and its parent.
pub(super) fn file_name(IncrementName { moment, parent, is_idle, .. }: IncrementName) -> String {
    let extension = if is_idle { "idle" } else { "changes" };
    format!("{}-{}_{}-{}.{extension}", moment.time_ms, moment.id, parent.time_ms, parent.id)
}

/// The inverse of [`file_name`], for a file of `listing`.
pub(super) fn parse_name(text: &str, listing: &Listing) -> Option<IncrementName> {
    let (moments, extension) = text.split_once('.')?;
    let (moment, parent) = moments.split_once('_')?;
    let moment = parse_moment(moment)?;
    let name = IncrementName {
        moment,
        parent: parse_moment(parent)?,
        data_bytes: listed_data_bytes(listing, moment),
        is_idle: extension == "idle",
    };
    (name.parent < name.moment && file_name(name) == text).then_some(name)
}

fn parse_moment(text: &str) -> Option<Moment> {
    let (time_ms, id) = text.split_once('-')?;
    Some(Moment { sequence: 0, time_ms: time_ms.parse().ok()?, id: id.parse().ok()? })
}
