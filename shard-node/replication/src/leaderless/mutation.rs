//! How a put, a delete or an increment changes an object in memory, under each rule for conflicts.
//!
//! | `conflicts` | a put or a delete replaces |
//! | --- | --- |
//! | `siblings` | the values that the client has seen, according to its causal context |
//! | `last_writer_wins` | also the versions with an earlier timestamp |
//! | `counter` | the increments that the replica had when the write arrived |
//!
//! Each new version gets a *dot*, the id of its write. The *floor* is the set of writes that every replica is known to
//! have. Two limits bound an object: one on its siblings, and one on the entries that the contexts of clients add to
//! it.

use super::attempts::Change;
use super::context::{Context, MAX_CONTEXT_ENTRIES};
use super::object::counter;
use super::object::{Content, Object, Tombstone, Value, Version};
use super::replica::Replica;
use super::step::Step;
use bytes::Bytes;
use fulcrum_types::{Conflicts, Dot, MAX_SIBLINGS, Mutation, VersionVector, WriteOutcome};

/// The siblings of a key may have this size after each replica has added concurrent ones. It keeps an object within one
/// message.
const MERGED_BYTES: usize = 12 * 1024 * 1024;
/// [`MERGED_BYTES`] is divided among at least this many replicas, so that small groups have the same limit.
const MIN_WRITERS: usize = 3;
/// The limits of a restore. Every object that fits a response is smaller.
const RESTORE_LIMITS: SiblingLimits = SiblingLimits { count: 64 * MAX_SIBLINGS, bytes: 15 * 1024 * 1024 };

/// Maximum number and size of the siblings that a put may leave.
struct SiblingLimits {
    count: usize,
    bytes: usize,
}

impl SiblingLimits {
    fn of(replica: &Replica, change: &Change) -> Self {
        if change.op.is_restore() {
            return RESTORE_LIMITS;
        }
        let replicas = 1 + replica.peers.configured().len() + replica.state.departed.len();
        let writers = replicas.max(replica.options.replication_factor).max(MIN_WRITERS);
        Self { count: MAX_SIBLINGS, bytes: MERGED_BYTES / writers }
    }

    /// Whether `value` may join the values of `object`. A put may always keep the number that the key had before.
    fn allow(&self, object: &Object, value: &Bytes, count_before: usize) -> bool {
        let mut count = 1;
        let mut bytes = value.len();
        for sibling in object.distinct_values().filter_map(Version::value) {
            count += 1;
            bytes += sibling.bytes.len();
        }
        count <= self.count.max(count_before) && (count == 1 || bytes <= self.bytes)
    }
}

/// Changes an object and returns the new dots. A rejected write takes no dot, and the caller drops the object.
pub(super) fn mutate(
    replica: &mut Replica,
    step: &Step<'_>,
    object: &mut Object,
    change: &Change,
) -> Result<Vec<Dot>, WriteOutcome> {
    let mutation = &change.op.mutation;
    let wall_ms = change.arrival.as_ref().map_or(step.now.wall_ms, |arrival| arrival.wall_ms);
    if let Mutation::Increment { by, .. } = mutation {
        return increment(replica, object, *by, wall_ms);
    }

    // Note the limits before the write changes the object.
    let context = change.context.as_ref();
    let entries_max = context_limit(object, context, &replica.state.floor)?;
    let siblings_before = object.distinct_values().count();

    // The write first removes what it replaces. In a counter, that takes a dot of its own.
    let mut dots = Vec::new();
    let mut written_at_ms = wall_ms;
    match replica.options.conflicts {
        Conflicts::Siblings => {
            remove_seen(replica, object, context);
            remove_garbage_siblings(object, step.passed_ms);
        }
        Conflicts::LastWriterWins => written_at_ms = remove_older(replica, object, change, wall_ms),
        Conflicts::Counter => dots.push(delete_counter(replica, object, change, wall_ms)),
    }

    // A context must not grow the object without a limit.
    let has_tombstone = !dots.is_empty();
    if !has_tombstone && entries_max.is_some_and(|max| context_entries(object, &replica.state.floor) > max) {
        return Err(WriteOutcome::TooManySiblings);
    }

    // Then it adds its value. A delete adds a tombstone, unless the counter has got one above.
    let content = match mutation.value() {
        Some(value) => {
            if !SiblingLimits::of(replica, change).allow(object, value, siblings_before) {
                return Err(WriteOutcome::TooManySiblings);
            }
            let expires_at_ms = mutation.expires_at_ms(wall_ms, None);
            Content::Value(Value { bytes: value.clone(), expires_at_ms })
        }
        None if has_tombstone => return Ok(dots),
        None => Content::Deleted(Tombstone::default()),
    };
    dots.push(replica.actor.write(object, written_at_ms, content));
    Ok(dots)
}

/// The [`context_entries`] that an object may have after a write with this context. `None` without a context.
fn context_limit(
    object: &Object,
    context: Option<&Context>,
    floor: &VersionVector,
) -> Result<Option<usize>, WriteOutcome> {
    let Some(context) = context else { return Ok(None) };

    // A merge can exceed the limit. The contexts of the merged object must still be accepted.
    let entries_max = context_entries(object, floor).max(MAX_CONTEXT_ENTRIES);

    // Applying a context takes quadratic time, so reject one at once that is far too large.
    if context.seen.len().max(context.except.len()) > 2 * entries_max + floor.len() {
        return Err(WriteOutcome::TooManySiblings);
    }
    Ok(Some(entries_max))
}

/// The number of actors that a stored object would name, or of its unseen siblings if that is higher.
fn context_entries(object: &Object, floor: &VersionVector) -> usize {
    let actors = object.context.iter().filter(|dot| !floor.covers(*dot)).count();
    actors.max(object.unseen().count())
}

/// Removes the versions that the client has seen.
fn remove_seen(replica: &Replica, object: &mut Object, context: Option<&Context>) {
    let Some(context) = context else { return };

    if context.root == replica.options.root {
        object.merge(&replica.state.floor, &context.to_object(), &VersionVector::new());
    }

    // A retry can have stored a seen value under a second dot.
    object.versions.retain(|version| !version.request.is_some_and(|request| context.requests.contains(&request)));
}

/// Removes tombstones, and the values that have expired at `passed_ms`.
fn remove_garbage_siblings(object: &mut Object, passed_ms: u64) {
    object.versions.retain(|version| match version.value() {
        Some(value) => !value.is_expired(passed_ms),
        None => !version.is_seen(),
    });
}

/// Removes the versions that a write beats under `last_writer_wins`. Returns the timestamp of the write.
fn remove_older(replica: &Replica, object: &mut Object, change: &Change, wall_ms: u64) -> u64 {
    // A write that has seen another one must beat whatever that one has beaten.
    let seen_by_client_ms = change.context.as_ref().map_or(0, |context| context.newest_ms);
    let seen_by_replica_ms = change.object_at_arrival().unwrap_or(object).newest_ms();
    let written_at_ms = wall_ms.max(seen_by_client_ms.max(seen_by_replica_ms).saturating_add(1));

    // This may be a late retry of a request that a missing write has replaced. The new version is then dropped later,
    // so the current winner must stay in the object.
    let may_lack_mark = change.request.is_some() && !replica.state.clock.base().covers_all(&object.context);
    let kept = if may_lack_mark { object.winner().map(|winner| winner.dot) } else { None };

    remove_seen(replica, object, change.context.as_ref());
    object
        .versions
        .retain(|version| !version.is_seen() || version.written_at_ms > written_at_ms || Some(version.dot) == kept);
    written_at_ms
}

/// Adds `by` to the total of this replica's actor. Fails if the value is not a number, or would overflow.
fn increment(replica: &mut Replica, object: &mut Object, by: i64, wall_ms: u64) -> Result<Vec<Dot>, WriteOutcome> {
    let is_numeric =
        object.stored_values().all(|value| value.is_expired(wall_ms) || counter::parse(&value.bytes).is_some());
    if !is_numeric {
        return Err(WriteOutcome::NotIncremented { overflow: false });
    }
    if counter::value(object, wall_ms).checked_add(by).is_none() {
        return Err(WriteOutcome::NotIncremented { overflow: true });
    }

    // Without this, a counter would grow by one total with each restart.
    let mut dots = Vec::new();
    let combined = counter::combine_retired(object, replica.state.clock.forgotten);
    if let Some(content) = combined {
        dots.push(replica.actor.write(object, wall_ms, content));
    }

    let dot = replica.actor.next_dot();
    let total = counter::increment(object, dot, by);
    object.add(Version::new(dot, wall_ms, total));
    dots.push(dot);
    Ok(dots)
}

/// Deletes the increments that a counter had when the write arrived. Later ones stay, like concurrent ones.
fn delete_counter(replica: &mut Replica, object: &mut Object, change: &Change, written_at_ms: u64) -> Dot {
    let Some(seen) = change.object_at_arrival() else {
        return delete_all(replica, object, written_at_ms);
    };

    object.versions.retain(|version| seen.version(version.dot).is_none());
    let clock = &replica.state.clock;
    let tombstone = counter::delete(&mut seen.clone(), clock.retired, clock.forgotten);
    replica.actor.write(object, written_at_ms, Content::Deleted(tombstone))
}

/// Replaces all versions that the replica has by a tombstone.
pub(super) fn delete_all(replica: &mut Replica, object: &mut Object, written_at_ms: u64) -> Dot {
    let clock = &replica.state.clock;
    let tombstone = match replica.options.conflicts {
        Conflicts::Counter => counter::delete(object, clock.retired, clock.forgotten),
        Conflicts::Siblings | Conflicts::LastWriterWins => Tombstone::default(),
    };
    object.versions.retain(|version| !version.is_seen());
    replica.actor.write(object, written_at_ms, Content::Deleted(tombstone))
}
