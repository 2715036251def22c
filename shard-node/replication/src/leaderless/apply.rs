//! Applies one write of a client to the local store, at most once, and builds its outcome.
//!
//! A *dot* is the id of one write. A *mark* records that a request was applied or replaced, so that a retry changes
//! nothing.
//!
//! 1. If the object or a mark shows an earlier attempt of the request, the object stays as it is. The replica
//!    replicates it again, because that attempt may have missed its quorum.
//! 2. Otherwise [`mutate`] adds a version. The version carries marks for the requests that it has replaced.
//! 3. The outcome has the causal context for the client's next write, or the new value of a counter.

use super::attempts::Change;
use super::context::MAX_CONTEXT_ENTRIES;
use super::contract::Fault;
use super::marks;
use super::message::{Entry, ListedWrite};
use super::mutation::mutate;
use super::object::counter;
use super::object::{Object, Version};
use super::replica::{Replica, StoredObject};
use super::request::{Mark, Request};
use super::step::Step;
use bytes::Bytes;
use fulcrum_types::{Conflicts, Dot, Mutation, QuorumReceipt, WriteOutcome};
use std::collections::BTreeSet;

/// Applies a write, and adds it to `receipt`. If an earlier attempt was applied, it only replicates the object.
pub(super) fn apply(
    replica: &mut Replica,
    step: &mut Step<'_>,
    change: &Change,
    receipt: &mut QuorumReceipt,
) -> Result<WriteOutcome, Fault> {
    let key = &change.op.key;
    let mut stored = replica.load(step, key)?;

    let dots = if let Some(mut entry) = earlier_attempt(step, change, &stored)? {
        // The session and the quorum need a dot that stands for the object and the marks.
        let dot = replica.actor.next_dot();
        entry.dots.push(ListedWrite { dot, marks: std::mem::take(&mut entry.marks) });
        replica.replicate(step, entry)?;
        vec![dot]
    } else {
        // The first attempt changes the object.
        let requests_before = stored.object.requests().collect();
        let dots = match mutate(replica, step, &mut stored.object, change) {
            Ok(dots) => dots,
            Err(rejection) => return Ok(rejection),
        };
        label_newest_version(replica, &mut stored.object, change, requests_before);
        replica.save_and_replicate(step, key, &mut stored, &dots)?;
        dots
    };

    // The receipt covers all writes of the request.
    let siblings = stored.object.value_count(replica.options.conflicts) as u32;
    receipt.siblings = receipt.siblings.max(siblings);
    for dot in &dots {
        receipt.clock.observe(*dot);
    }

    // An increment returns the new value. A put or a delete returns the context for the client's next write.
    if change.op.is_increment() {
        let value = counter::value(&stored.object, step.now.wall_ms);
        return Ok(WriteOutcome::Incremented { version: fulcrum_types::Version(0), value });
    }
    Ok(WriteOutcome::Stored { context: context_after(replica, &stored.object, change, &dots), siblings })
}

/// Returns the entry that gives the peers an earlier attempt of a write, if this replica knows one.
fn earlier_attempt(step: &mut Step<'_>, change: &Change, stored: &StoredObject) -> Result<Option<Entry>, Fault> {
    let Some(request) = change.request else {
        return Ok(None);
    };

    // An applied attempt has left a version or a mark.
    let mut entry = Entry::new(change.op.key.clone(), stored.record.clone());
    for copy in stored.object.versions.iter().filter(|version| version.request == Some(request)) {
        entry.dots.push(ListedWrite { dot: copy.dot, marks: copy.marks.clone() });
    }
    if marks::is_stored(step, Mark::applied(request))? {
        let is_replaced = marks::is_stored(step, Mark::replaced(request))?;
        entry.marks.push(Mark { request, is_replaced, added: None });
    }
    if entry.dots.is_empty() && entry.marks.is_empty() {
        return Ok(None);
    }

    // The peers must also learn which requests this write replaces.
    let replaced = change.seen_requests().filter(|seen| *seen != request);
    entry.marks.extend(replaced.map(Mark::replaced));
    Ok(Some(entry))
}

/// Gives the version that a write has just added its request and its marks.
fn label_newest_version(replica: &Replica, object: &mut Object, change: &Change, requests_before: Vec<Request>) {
    // The write has replaced each request that the client or the object knew, and that is now gone.
    let mut replaced: BTreeSet<Request> = change.seen_requests().chain(requests_before).collect();
    for request in object.requests().chain(change.request) {
        replaced.remove(&request);
    }
    let Some(version) = object.version_mut(replica.actor.last_dot()) else { return };
    version.marks = replaced.into_iter().map(Mark::replaced).collect();

    // The version names its request, so that a replica recognises a second copy. Counters use marks for that.
    let Some(request) = change.request else { return };
    let conflicts = replica.options.conflicts;
    version.request = match conflicts {
        Conflicts::Siblings if version.has_data() => Some(request),
        Conflicts::LastWriterWins => Some(request),
        Conflicts::Siblings | Conflicts::Counter => None,
    };

    // The request needs a mark of its own if its version can vanish without one. A sibling without an expiry vanishes
    // only by a write that marks it as replaced. A delete of siblings needs no mark, because repeating it is harmless.
    if conflicts != Conflicts::Siblings || version.has_expiry() {
        let added = match change.op.mutation {
            Mutation::Increment { by, .. } => Some(by),
            _ => None,
        };
        version.marks.push(Mark { added, ..Mark::applied(request) });
    }
}

/// The encoded context that the write with these dots returns. It must not cover siblings that the client has not seen.
fn context_after(replica: &Replica, object: &Object, change: &Change, dots: &[Dot]) -> Bytes {
    let keeps_siblings = replica.options.conflicts == Conflicts::Siblings;
    let mut context = replica.context_for(object, |version: &Version| {
        let is_own = dots.contains(&version.dot) || (version.request.is_some() && version.request == change.request);
        keeps_siblings && version.has_data() && !is_own
    });

    // The client's next write must replace all copies of this put, even if the object shows none.
    if let Some(request) = change.request
        && change.op.mutation.value().is_some()
        && context.requests.len() < MAX_CONTEXT_ENTRIES
        && !context.requests.contains(&request)
    {
        context.requests.push(request);
    }
    context.encode(&change.op.key)
}
