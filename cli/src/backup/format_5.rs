//! Converts backups of format 5, which the builds before release 0.1.0 wrote. Their data files are those of today.
//!
//! | format 5 lacks | the conversion takes |
//! | --- | --- |
//! | sequences | 0. Its moments then sort by their times, and before every moment of a later format |
//! | the size of the data files in the name of an increment | their size in the listing |
//! | the lists of older keyspaces | its leaderless keyspaces, which only the full backup saves |

use super::increment::{Increment, IncrementName, listed_data_bytes};
use super::manifest::{KeyspaceEntry, Manifest, Moment, OlderKeyspace};
use super::storage::{Listing, in_parallel};
use std::collections::BTreeMap;

/// The number in its manifests.
pub(super) const FORMAT: u32 = 5;

pub(super) fn convert_manifest(mut manifest: Manifest) -> Manifest {
    // An idle increment stands for its full backup, but does not show that a leaderless keyspace is unchanged.
    if manifest.continuous.is_some() {
        manifest.older = leaderless(&manifest, &manifest.keyspaces);
    }
    manifest
}

/// Returns the names and the descriptions of the increments in a listing. `read` gets the name of a file.
///
/// The older keyspaces of an increment depend on its parent, so it also inherits the parent's error. The descriptions
/// lose their large tokens, because no chain of this format continues.
pub(super) fn convert_increments<E: Clone + Send>(
    manifest: &Manifest,
    listing: &Listing,
    read: impl Fn(&str, IncrementName) -> Result<Increment, E> + Sync,
) -> (BTreeMap<Moment, IncrementName>, BTreeMap<Moment, Result<Increment, E>>) {
    let mut files = Vec::from_iter(listing.keys().filter_map(|file| Some((file, parse_name(file, listing)?))));
    files.sort_by_key(|(_, name)| name.moment);

    let mut converted = BTreeMap::<_, Result<Increment, E>>::new();
    for (name, increment) in in_parallel(&files, |(file, name)| (*name, read(file, *name))) {
        let increment = increment.and_then(|increment| {
            let parent = converted.get(&name.parent).cloned().transpose()?;
            let older = match &increment.keyspaces {
                Some(keyspaces) => leaderless(manifest, keyspaces),
                None => parent.map_or_else(|| manifest.older.clone(), |parent| parent.older),
            };
            Ok(Increment { older, token: String::new(), ..increment })
        });
        converted.insert(name.moment, increment);
    }
    (files.iter().map(|(_, name)| (name.moment, *name)).collect(), converted)
}

/// Returns the leaderless ones of `keyspaces`. The chain has no data of those that its full backup lacks.
fn leaderless(manifest: &Manifest, keyspaces: &[KeyspaceEntry]) -> Vec<OlderKeyspace> {
    let older = |keyspace: &KeyspaceEntry| {
        let is_saved = manifest.keyspaces.iter().any(|saved| saved.id == keyspace.id && saved.name == keyspace.name);
        OlderKeyspace { id: keyspace.id, name: keyspace.name.clone(), moment: is_saved.then(|| Moment::of(manifest)) }
    };
    keyspaces.iter().filter(|keyspace| keyspace.is_leaderless()).map(older).collect()
}

/// Parses the name of a description in `listing`: `TIME-ID_TIME-ID`, for its moment and its parent.
pub(super) fn parse_name(text: &str, listing: &Listing) -> Option<IncrementName> {
    let (moments, extension @ ("idle" | "changes")) = text.split_once('.')? else { return None };
    let (moment, parent) = moments.split_once('_')?;
    let moment = parse_moment(moment)?;
    let parent = parse_moment(parent)?;
    let data_bytes = listed_data_bytes(listing, moment);
    (parent < moment).then_some(IncrementName { moment, parent, data_bytes, is_idle: extension == "idle" })
}

fn parse_moment(text: &str) -> Option<Moment> {
    let (time_ms, id) = text.split_once('-')?;
    Some(Moment { sequence: 0, time_ms: time_ms.parse().ok()?, id: id.parse().ok()? })
}
