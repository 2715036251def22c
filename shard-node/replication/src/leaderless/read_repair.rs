//! Read repair. A replica merges the objects that its peers return for a read, and updates the peers that have less.
//!
//! For a get, a peer returns only the objects that differ from this replica's. The merged object goes back to that peer
//! if it has other versions, and to all other peers if it is new here. Nothing waits for these messages, because
//! background repair covers their loss.

use super::contract::Fault;
use super::message::{Body, Entry, Header, Page};
use super::replica::Replica;
use super::scrub;
use super::step::Step;
use bytes::Bytes;
use fulcrum_types::NodeId;

/// Merges a peer's objects, and sends the results to the peers that have less. Returns whether all were accepted.
pub(super) fn merge_and_repair(
    replica: &mut Replica,
    step: &mut Step<'_>,
    from: NodeId,
    header: &Header,
    page: &Page,
    entries: &[Entry],
) -> Result<bool, Fault> {
    // Even a response without objects does not count if its sender may hold writes that the group has given up.
    if entries.is_empty() {
        return Ok(header.clean >= replica.state.clock.forgotten);
    }
    let Some(sender) = replica.sender(header, &page.objects) else {
        return Ok(false);
    };

    // First restore the records that the local disk has lost. The merge would treat their keys as deleted.
    scrub::restore_lost(replica, step, from, header, page, Bytes::is_empty)?;

    let mut for_sender = Vec::new();
    let mut for_others = Vec::new();
    let mut has_accepted_all = true;
    for entry in entries {
        let Some(merged) = replica.merge(step, &sender, entry)? else {
            has_accepted_all = false;
            continue;
        };
        if merged.sender_differs && !replica.suspends(from) {
            for_sender.push(Entry::new(entry.key.clone(), merged.record.clone()));
        }
        // A peer that had the same as this replica has returned no object, and now has less.
        if merged.changed {
            for_others.push(Entry::new(entry.key.clone(), merged.record));
        }
    }

    send_repairs(replica, for_sender, |node| node == from);
    send_repairs(replica, for_others, |node| node != from);
    Ok(has_accepted_all)
}

fn send_repairs(replica: &mut Replica, entries: Vec<Entry>, is_recipient: impl Fn(NodeId) -> bool) {
    if entries.is_empty() {
        return;
    }
    replica.counts.read_repairs += entries.len() as u64;
    for objects in replica.parts_with_floor(entries) {
        let body = Body::Store { id: None, objects }.encode();
        replica.peers.post_to(&body, &is_recipient);
    }
}
