//! Pages of a key range, which replicas exchange for scans, full copies and scrubs.
//!
//! A request can carry a hash of the requester's own page, so that equal replicas exchange no values:
//!
//! | hash | covers | used by | an equal page has |
//! | --- | --- | --- | --- |
//! | checksum | keys and values | scrubs, which look for damage | no entries |
//! | digest | keys and the ids of their versions | scans | only keys |

use super::codec::{mix, mix_bytes};
use super::contract::{Fault, Table};
use super::message::{Body, Entry, Fetch, Page};
use super::records::decode_stored;
use super::replica::Replica;
use super::step::{MAX_PAGE_BYTES, PAGE_OBJECTS, RecordPage, Step};
use bytes::Bytes;
use fulcrum_types::{Direction, KeyRange, NodeId};

/// Sends a peer the page that it has asked for.
pub(super) fn answer_fetch(
    replica: &mut Replica,
    step: &mut Step<'_>,
    from: NodeId,
    fetch: &Fetch,
) -> Result<(), Fault> {
    // Read the local page. If the peer has the same one, the response omits the objects.
    let mut local = step.read_for_peer(fetch)?;
    let is_equal = omit_equal_objects(fetch, &mut local)?;
    let RecordPage { records, next } = local;

    let entries = records.into_iter().map(|(key, record)| Entry::new(key, record)).collect();
    let page = Page {
        id: fetch.id,
        responder: replica.state.responder(),
        base: replica.state.clock.base(),
        objects: replica.with_floor(entries),
        next,
        is_equal,
    };
    let bytes = replica.post(from, &Body::Fetched(page));
    if fetch.is_repair {
        replica.counts.repair_bytes += bytes;
    }
    Ok(())
}

/// Removes the objects from a page if the request's hash shows that the peer has them. Returns whether it does.
fn omit_equal_objects(fetch: &Fetch, page: &mut RecordPage) -> Result<bool, Fault> {
    if fetch.wants_marks {
        return Ok(false);
    }

    // A checksum covers the whole range, so it is comparable only if this page reaches the range's end.
    let mut is_equal = false;
    if let Some(theirs) = fetch.checksum
        && page.next.is_none()
        && theirs == checksum(&page.records)?
    {
        page.records.clear();
        is_equal = true;
    }

    // A digest does not cover the values. The keys stay, so that the scan knows what the page has covered.
    if let Some(theirs) = fetch.digest
        && theirs == digest(&page.records)?
    {
        for (_, record) in &mut page.records {
            record.clear();
        }
        is_equal = true;
    }
    Ok(is_equal)
}

/// The entries of a peer's page of `range`, and an empty entry for each local key that the page lacks. Also returns the
/// boundary after the part of the range that the entries describe.
pub(super) fn with_absent_keys(
    step: &mut Step<'_>,
    range: &KeyRange,
    direction: Direction,
    page: &Page,
) -> Result<(Vec<Entry>, Option<Bytes>), Fault> {
    let KeyRange { start, end } = range.covered(direction, page.next.as_ref());
    let limit = page.objects.entries.len() + PAGE_OBJECTS;
    let local = step.read_page(Table::Objects, (&start, &end), direction, limit, 2 * MAX_PAGE_BYTES)?;

    // An equal page has only keys. A merge would treat its empty objects as deletes.
    let mut entries = if page.is_equal { Vec::new() } else { page.objects.entries.clone() };

    // The local page ends first if this replica has many more keys in the range.
    if let Some(boundary) = &local.next {
        entries.retain(|entry| direction.has_covered(boundary, &entry.key));
    }

    // Usually both pages have the same keys, which saves the search.
    for (position, (key, _)) in local.records.into_iter().enumerate() {
        let is_at_position = page.objects.entries.get(position).is_some_and(|entry| entry.key == key);
        if !is_at_position && !page.contains(&key, direction) {
            entries.push(Entry::new(key, Bytes::new()));
        }
    }
    Ok((entries, local.next.or_else(|| page.next.clone())))
}

/// The checksum of the values in some records.
pub(super) fn checksum(records: &[(Bytes, Bytes)]) -> Result<u64, Fault> {
    let mut hash = 0;
    for (key, record) in records {
        hash = decode_stored(record)?.checksum(hash, key);
    }
    Ok(hash)
}

/// The digest of the keys and versions in some records.
pub(super) fn digest(records: &[(Bytes, Bytes)]) -> Result<u64, Fault> {
    let mut hash = 0;
    for (key, record) in records {
        hash = mix(hash, decode_stored(record)?.digest());
        hash = mix_bytes(hash, key);
    }
    Ok(hash)
}
