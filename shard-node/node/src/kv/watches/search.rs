//! Searches a replica's log for the changes after the cursor of a watch.
//!
//! One search covers a bounded part of the log, so that a watch that is far behind cannot block the event loop.
//!
//! A search also stops where the group's slots change. If an entry gives slots to a child, the response reports that,
//! and the watch follows the slots. If an entry *resets* them after a loss of data, no watch can follow, and the poll
//! fails with `Compacted`.

use super::retention::history_time;
use crate::context::NodeContext;
use crate::kv::replica::LocalReplica;
use crate::kv::state_machine::{ApplyError, changes_of, effects_of, resets_slots, split_of};
use crate::log::ReplicaFault;
use fulcrum_cluster::locks::is_watched;
use fulcrum_storage::Fetch;
use fulcrum_types::{
    Answer, Change, ChangesQuery, Cursor, Index, Mono, ReplicatedTime, RequestError, Selection, SelectionHash, Split,
    TransactionId, Version,
};
use std::collections::BTreeSet;

/// About how many bytes of log one poll searches at a time.
const LOG_BYTES_PER_SEARCH: usize = 1024 * 1024;
/// How many entries one poll searches at a time.
const ENTRIES_PER_SEARCH: usize = 4_096;
/// Fixed overhead in bytes that a log search adds to the size of each entry and each change when it checks its size
/// limits.
const OVERHEAD_BYTES: usize = 64;
/// A response names at most this many intents.
const INTENTS_MAX: usize = 4_096;

/// Where a watch ends.
#[derive(Clone, Copy)]
enum WatchEnd {
    /// It follows the log, and needs only the changes.
    Never,
    /// It ends with this entry of a cut. It also needs the renewals and the resolved transactions.
    AtCut(Index),
}

/// A change of the group's slots, at which a search stops.
enum SlotChange {
    /// The last entry searched has given slots to a child.
    Split(Box<Split>),
    /// No watch may pass this entry, which follows the last one searched. See [`resets_slots`].
    Reset(Index),
}

/// The result of searching a part of the log.
pub(super) struct FoundChanges {
    pub(super) changes: Vec<Change>,
    /// Where the next search continues.
    pub(super) reached: Cursor,
    /// Replicated time of the last entry searched.
    time: ReplicatedTime,
    stopped_at: Option<SlotChange>,
    resolved: Vec<(Version, TransactionId)>,
}

/// Evaluates a watch poll: returns the changes after its cursor. The inner error is the response to the poll.
pub(crate) fn answer_poll(
    replica: &LocalReplica,
    node: &NodeContext,
    query: &ChangesQuery,
    arrived: Mono,
) -> Result<Result<Answer, RequestError>, ReplicaFault> {
    let polled_at = history_time(replica, arrived);

    // A new watch starts at the applied position.
    let applied = replica.machine.applied();
    let Some(after) = query.after else {
        return Ok(Ok(Answer::Changes {
            changes: Vec::new(),
            reached: Cursor::behind(applied.position),
            time: applied.time,
            polled_at,
            split: None,
            resolved: Box::default(),
            intents: None,
        }));
    };

    // The log no longer has the entries after the cursor.
    if first_index_after(after) <= replica.log.kept_after() {
        return Ok(Err(RequestError::Compacted {
            group: replica.id,
            after: after.position,
            kept_after: replica.log.kept_after(),
        }));
    }

    let end = query.through.map_or(WatchEnd::Never, WatchEnd::AtCut);
    let found = search_log(replica, node, after, end, query.max_bytes, |key| is_watched(&query.selection, key))?;
    let FoundChanges { changes, reached, time, stopped_at, resolved } = found;
    let split = match stopped_at {
        Some(SlotChange::Split(split)) => Some(split),
        Some(SlotChange::Reset(kept_after)) if changes.is_empty() => {
            return Ok(Err(RequestError::Compacted { group: replica.id, after: after.position, kept_after }));
        }
        // The changes before a reset are still valid. The next poll then fails.
        Some(SlotChange::Reset(_)) | None => None,
    };
    let intents = selected_intents(replica, &query.selection);
    Ok(Ok(Answer::Changes { changes, reached, time, polled_at, split, resolved: resolved.into(), intents }))
}

/// Returns the intents on selected keys, by the hashes of their selections. Returns `None` if there are too many, or if
/// the group has sealed slots. Their child may already take writes.
fn selected_intents(replica: &LocalReplica, selection: &Selection) -> Option<Box<[(u32, Version)]>> {
    if replica.machine.ownership().seal().is_some() {
        return None;
    }

    let mut intents = BTreeSet::new();
    for (_, prepared) in replica.machine.transactions().prepared() {
        for key in prepared.exclusive.iter().filter(|key| is_watched(selection, key)) {
            if let Selection::Filter(filter) = selection {
                intents.extend(
                    filter.hashes_of(key).filter(|hash| filter.has(*hash)).map(|hash| (hash, prepared.version)),
                );
            } else {
                intents.insert((SelectionHash::from(selection).value(), prepared.version));
            }
        }
        if intents.len() > INTENTS_MAX {
            return None;
        }
    }
    Some(intents.into_iter().collect())
}

/// Searches the log for waiting polls. Returns `None` if they must become reads. Only a read can wait for the disk,
/// or report a split, damage, or a cursor that was compacted or lost in a failover.
pub(super) fn search_in_memory(
    replica: &LocalReplica,
    node: &NodeContext,
    fetch: &mut Fetch,
    after: Cursor,
    max_bytes: u32,
    selects: impl Fn(&[u8]) -> bool,
) -> Result<Option<FoundChanges>, ReplicaFault> {
    if !replica.log.history().holds(after.position) || first_index_after(after) <= replica.log.kept_after() {
        return Ok(None);
    }

    match fetch.attempt(|| search_log(replica, node, after, WatchEnd::Never, max_bytes, selects)) {
        None | Some(Err(ReplicaFault::Unreadable(_))) => Ok(None),
        Some(Ok(found)) if found.stopped_at.is_some() => Ok(None),
        Some(found) => found.map(Some),
    }
}

/// Searches the log after a cursor. Stops when the response is full, when the bounds of one search are reached, or
/// at a change of the slots.
fn search_log(
    replica: &LocalReplica,
    node: &NodeContext,
    after: Cursor,
    end: WatchEnd,
    max_bytes: u32,
    selects: impl Fn(&[u8]) -> bool,
) -> Result<FoundChanges, ReplicaFault> {
    // Search only applied entries, because their annotations tell what they have changed.
    let applied = replica.machine.applied();
    let mut found = FoundChanges {
        changes: Vec::new(),
        reached: after,
        time: applied.time,
        stopped_at: None,
        resolved: Vec::new(),
    };
    let first = first_index_after(after);
    let mut last = applied.position.index.min(Index(first.0 + ENTRIES_PER_SEARCH as u64 - 1));
    if let WatchEnd::AtCut(cut) = end {
        last = last.min(cut);
    }
    if first > last {
        return Ok(found);
    }

    let mut searched_bytes = 0;
    let mut found_bytes = 0;
    for annotated in replica.log.entries(&node.io, first, last)? {
        let annotated = annotated?;
        let position = annotated.entry.position;
        let index = position.index;
        let damaged = |error| ApplyError::Command { index, error };

        // No watch can follow a reset of the slots, so the search ends before it.
        if resets_slots(&annotated).map_err(damaged)? {
            found.stopped_at = Some(SlotChange::Reset(index));
            break;
        }
        found.time = annotated.entry.time;

        // A split comes before the entry's changes of keys, and has a response of its own.
        let already_sent = if index == after.position.index { after.part } else { None };
        if already_sent.is_none()
            && let Some(split) = split_of(&annotated).map_err(damaged)?
        {
            found.reached = Cursor::within(position);
            found.stopped_at = Some(SlotChange::Split(Box::new(split)));
            break;
        }

        // Collect the watched changes that an earlier response has not sent.
        let bases = replica.machine.version_bases();
        let changes = match end {
            WatchEnd::Never => changes_of(&annotated, bases).map_err(damaged)?,
            WatchEnd::AtCut(_) => {
                let effects = effects_of(&annotated, bases).map_err(damaged)?;
                found_bytes += size_of_val(effects.resolved.as_slice());
                found.resolved.extend(effects.resolved);
                effects.changes
            }
        };
        for change in changes {
            if change.ordinal >= already_sent.unwrap_or(0) && selects(&change.key) {
                found_bytes += change.bytes() + OVERHEAD_BYTES;
                found.changes.push(change);
            }
        }

        // The search ends only between two entries.
        found.reached = Cursor::behind(position);
        searched_bytes += annotated.size() + OVERHEAD_BYTES;
        if found_bytes >= max_bytes as usize || searched_bytes >= LOG_BYTES_PER_SEARCH {
            break;
        }
    }
    Ok(found)
}

/// The first entry to search. If only some changes of the cursor's entry were sent, the search starts with that entry.
pub(super) fn first_index_after(after: Cursor) -> Index {
    match after.part {
        Some(_) => after.position.index.max(Index(1)),
        None => after.position.index.next(),
    }
}
