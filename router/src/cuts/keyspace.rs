//! Directs the reads of a cut to the groups that owned the keys then. After a split, that is an ancestor of the present
//! owner.
//!
//! The groups come from the cluster map, so a forged token cannot reach another keyspace. That map must be at least
//! as new as the token.

use crate::calls::charge_call;
use crate::dispatch::{Dispatch, RoutedRequest};
use bytes::Bytes;
use fulcrum_api::wire::v1;
use fulcrum_cluster::Keyspace;
use fulcrum_routing::{RequestKind, RequestPurpose};
use fulcrum_types::{GroupId, Operation, Query, RequestError, SlotSet, SnapshotToken};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::Instant;

/// Estimated memory of a group in a decoded token, without its versions.
const TOKEN_GROUP_BYTES: usize = 128;

/// Whether a read is one of a snapshot.
pub(crate) fn names_snapshot(options: Option<&v1::ReadOptions>) -> bool {
    options.is_some_and(|options| !options.snapshot.is_empty())
}

/// Returns the snapshot that a read names. It replaces all other options, so these are removed.
pub(crate) fn snapshot_of(options: &mut Option<v1::ReadOptions>) -> Result<Option<SnapshotToken>, RequestError> {
    let named = options.take_if(|options| !options.snapshot.is_empty());
    named.map(|options| decode_charged(&options.snapshot)).transpose()
}

/// Decodes a token, and charges its memory to the current call.
pub(crate) fn decode_charged(encoded: &[u8]) -> Result<SnapshotToken, RequestError> {
    let token = SnapshotToken::decode(encoded)?;
    let bytes: usize = token.groups.values().map(|cut| TOKEN_GROUP_BYTES + size_of_val(cut.committed.as_slice())).sum();
    // The reads in flight hold a second copy.
    charge_call(2 * bytes)?;
    Ok(token)
}

/// Decodes a token, and waits for its cluster map. The token of many groups is large, so no waiting call holds it.
pub(crate) async fn decode_with_map(
    dispatch: &Dispatch,
    encoded: &[u8],
    until: Instant,
) -> Result<SnapshotToken, RequestError> {
    let token = SnapshotToken::decode(encoded)?;
    let map_version = token.map_version;
    if dispatch.table.is_current(map_version) {
        return Ok(token);
    }
    drop(token);
    dispatch.catch_up(map_version, until).await?;
    SnapshotToken::decode(encoded)
}

/// Returns the group that owned the slots of `group` at the cut.
pub(crate) fn owner_at(token: &SnapshotToken, keyspace: &Keyspace, group: GroupId) -> Result<GroupId, RequestError> {
    keyspace.scaling.lineage(group).find(|group| token.groups.contains_key(group)).ok_or_else(|| {
        let reason = format!(
            "the snapshot does not contain keyspace '{}'; nothing was read; take a snapshot that names it",
            keyspace.name
        );
        RequestError::Invalid { reason }
    })
}

/// Returns the slots of each group at the cut. Together, they are all slots.
pub(crate) fn owners_at(
    token: &SnapshotToken,
    keyspace: &Keyspace,
) -> Result<BTreeMap<GroupId, SlotSet>, RequestError> {
    let mut owners: BTreeMap<GroupId, SlotSet> = BTreeMap::new();
    for (group, slots) in keyspace.slots.sets() {
        let owned = owners.entry(owner_at(token, keyspace, *group)?).or_default();
        *owned = *owned | *slots;
    }
    Ok(owners)
}

/// Returns one read for each group of the cut, with those of `positions` whose keys it serves. These keys never change
/// their group, so no such read follows a split.
pub(crate) fn reads_at(
    token: &SnapshotToken,
    purpose: RequestPurpose,
    keyspace: &Arc<Keyspace>,
    keys: &[Bytes],
    positions: &[usize],
    until: Instant,
) -> Result<Vec<(Vec<usize>, RoutedRequest)>, RequestError> {
    let mut parts: BTreeMap<GroupId, Vec<usize>> = BTreeMap::new();
    for &position in positions {
        parts.entry(owner_at(token, keyspace, keyspace.group_of(&keys[position]))?).or_default().push(position);
    }
    charge_call(parts.keys().map(|owner| size_of_val(token.groups[owner].committed.as_slice())).sum())?;

    let reads = parts.into_iter().map(|(owner, positions)| {
        let query = Query::get(positions.iter().map(|position| keys[*position].clone()).collect());
        let operation = Operation::Cut(token.read(owner, None, query).expect("the token contains each owner"));
        (positions, RoutedRequest::new(purpose, RequestKind::of(&operation), keyspace.clone(), owner, operation, until))
    });
    Ok(reads.collect())
}
