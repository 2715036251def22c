//! Repairs a rolled-back metadata store by writing the newest known copy of the metadata back.
//!
//! Processes accept a value only if its version is higher than the one they know, and versions are revisions. The
//! repair therefore first makes small writes until the store's revision is above that of the copy. During the repair,
//! all processes still read the saved copy. The last transaction removes the mark, and the repaired state takes effect
//! at once.
//!
//! During the repair, a leased key ([`Keys::repairing`]) blocks all changes by other processes. An interrupted repair
//! has no effect. When its lease expires, other processes can make changes again, and the repair can be repeated.
//!
//! The **mark** is the key that declares the store rolled back. With a **report**, a node confirms that the saved copy
//! includes everything it knows. A repair needs the reports of all nodes, unless it is forced.

use super::copy::StoreCopy;
use super::saved::{OPS_IN_A_TRANSACTION, SavedCopy, find_saved, remove_leftovers};
use super::{Keys, REMOVED, counter_or_zero, find, key_of};
use crate::timers::{REPAIR_LEASE, REPAIR_RENEWAL};
use crate::{Compare, KeyValue, LeaseId, Listing, Metadata, MetadataError, Op, Repair, Revision, TxnOutcome};
use fulcrum_api::task;

/// Safety margin in revisions. The repair raises the store's revision this far above the highest one in the saved copy,
/// because processes may have seen slightly higher revisions.
const MARGIN: u64 = 200;
/// Maximum number of revisions by which a repair raises the store's revision. Each one needs a transaction.
const MAX_RAISE: u64 = 1_000_000;
/// Number of concurrent transactions while raising the revision.
const RAISES_AT_A_TIME: u64 = 64;
/// A transaction that writes keys back has at most this size, unless a single key is larger.
const BYTES_IN_A_TRANSACTION: usize = 1024 * 1024;

/// Repairs the store if it is marked as rolled back. `force` skips the wait for the reports of all nodes.
pub(super) async fn repair(store: &dyn Metadata, keys: &Keys, force: bool) -> Result<Repair, MetadataError> {
    let listing = store.list(&keys.root).await?;
    let Some(saved) = find_saved(keys, &listing)? else {
        remove_leftovers(store, keys).await?;
        return Ok(Repair::default());
    };

    // Check everything that can refuse the repair before the first write.
    let missing = missing_reports(keys, &listing, &saved);
    if !missing.is_empty() && !force {
        return Err(MetadataError::Invalid(format!(
            "no report from {}; nothing was changed; start these nodes, or use --force if they are lost (if such a \
             node returns, it deletes the keyspaces that no other node knew about)",
            missing.join(", ")
        )));
    }
    check_distance(listing.revision, target_revision(&saved, &saved.current(keys, &listing)))?;

    // The lease blocks other changes. The repair stops if it loses the lease.
    let lease = store.grant_lease(REPAIR_LEASE).await?;
    let repaired = tokio::select! {
        biased;
        repaired = write_back(store, keys, &saved, lease) => repaired,
        () = keep_lease_alive(store, lease) => Err(interrupted()),
    };
    // If revoking fails, the lease expires by itself.
    let _ = store.revoke_lease(lease).await;
    repaired
}

/// Renews the lease. Returns only when the lease has ended.
async fn keep_lease_alive(store: &dyn Metadata, lease: LeaseId) {
    while !matches!(store.keep_alive(lease).await, Err(MetadataError::NoSuchLease { .. })) {
        tokio::time::sleep(REPAIR_RENEWAL).await;
    }
}

/// Replaces the store's keys with the saved state, and removes the mark.
async fn write_back(
    store: &dyn Metadata,
    keys: &Keys,
    saved: &SavedCopy,
    lease: LeaseId,
) -> Result<Repair, MetadataError> {
    // Block all other changes first, so that the listing below stays complete.
    let marked = Compare::new(keys.mark(), saved.mark_revision);
    let no_other_repair = Compare::new(keys.repairing(), Revision::ABSENT);
    let stop_changes = Op::Put { key: keys.repairing(), value: "{}".into(), lease: Some(lease) };
    let TxnOutcome::Succeeded { revision } =
        store.txn(vec![marked.clone(), no_other_repair], vec![stop_changes]).await?
    else {
        return Err(interrupted());
    };
    let unchanged = [marked, Compare::new(keys.repairing(), revision)];

    // The state to restore is the saved copy plus the changes during the rollback.
    let listing = store.list(&keys.root).await?;
    let current = saved.current(keys, &listing);

    raise_revision(store, keys, listing.revision, target_revision(saved, &current)).await?;

    // Write it back. Processes do not see these keys while the mark exists.
    let ops = differences(keys, &listing, &current);
    let removed = ops.iter().filter(|op| matches!(op, Op::Delete { .. })).count() as u64;
    let written = ops.len() as u64 - removed;
    for ops in batches(ops) {
        apply_if_unchanged(store, &unchanged, ops).await?;
    }

    // This transaction makes the repaired state visible to all processes at once.
    let repairs = counter_or_zero(find(&listing, &keys.repairs())).max(counter_or_zero(current.get(&keys.repairs())));
    let unmark = vec![Op::Delete { key: keys.mark() }, Op::put(keys.repairs(), (repairs + 1).to_string())];
    apply_if_unchanged(store, &unchanged, unmark).await?;

    if let Err(error) = remove_leftovers(store, keys).await {
        tracing::warn!(%error, "the metadata store is repaired, but the repair's temporary keys could not be removed; they are harmless");
    }
    Ok(Repair { was_needed: true, revision: saved.copy.revision.0, written, removed })
}

/// Returns the nodes that a repair must still wait for. These are all nodes with a canary that have not
/// reported since the copy was saved, except nodes removed from the cluster.
fn missing_reports(keys: &Keys, listing: &Listing, saved: &SavedCopy) -> Vec<String> {
    let prefix = keys.canaries();
    saved
        .copy
        .with_prefix(&prefix)
        .filter(|canary| !canary.value.ends_with(REMOVED.as_bytes()))
        .filter_map(|canary| canary.key.strip_prefix(&prefix))
        .filter(|node| !saved.mark.has_report(keys, listing, node))
        .map(|node| format!("n{node}"))
        .collect()
}

/// Returns the revision that the store must reach before the repair writes the saved state back. It exceeds all
/// revisions that callers have seen.
fn target_revision(saved: &SavedCopy, current: &StoreCopy) -> Revision {
    Revision(current.highest_revision().0.max(saved.mark.shown) + MARGIN)
}

/// Fails if raising the revision from `reached` to `target` would need too many transactions.
fn check_distance(reached: Revision, target: Revision) -> Result<(), MetadataError> {
    let missing = target.0.saturating_sub(reached.0);
    if missing <= MAX_RAISE {
        return Ok(());
    }
    Err(MetadataError::Invalid(format!(
        "the store is {missing} revisions behind, and a repair adds at most {MAX_RAISE}; nothing was changed; restore \
         the snapshot again with `etcdutl snapshot restore FILE --bump-revision {missing} --mark-compacted`"
    )))
}

/// Writes until the store's revision is at least `target`.
async fn raise_revision(
    store: &dyn Metadata,
    keys: &Keys,
    mut reached: Revision,
    target: Revision,
) -> Result<(), MetadataError> {
    while reached < target {
        let writes = (target.0 - reached.0).min(RAISES_AT_A_TIME);
        let write = |at: u64| {
            let put = Op::put(format!("{}raise/{at}", keys.rollback()), reached.0.to_string());
            store.txn(Vec::new(), vec![put])
        };
        for outcome in task::try_join_all((0..writes).map(write)).await? {
            if let TxnOutcome::Succeeded { revision } = outcome {
                reached = reached.max(revision);
            }
        }
    }
    Ok(())
}

/// Returns the puts and deletes that update the store to `current`. Deletes keys that `current` lacks, except leased
/// keys, internal keys and data directory claims. Nodes that joined after the restore still need their claims.
fn differences(keys: &Keys, listing: &Listing, current: &StoreCopy) -> Vec<Op> {
    let mut ops = Vec::new();
    for entry in current.entries() {
        if find(listing, &entry.key) != Some(entry) {
            ops.push(Op::put(entry.key.clone(), entry.value.clone()));
        }
    }

    let claims = format!("{}directories/", keys.root);
    for KeyValue { key, lease, .. } in &listing.entries {
        let is_exempt = lease.is_some() || key.starts_with(&claims) || keys.is_internal(key);
        if !is_exempt && current.get(key).is_none() {
            ops.push(Op::Delete { key: key.clone() });
        }
    }
    ops
}

/// Splits operations into transactions that the store accepts.
fn batches(ops: Vec<Op>) -> Vec<Vec<Op>> {
    let mut batches: Vec<Vec<Op>> = Vec::new();
    let mut bytes = 0;
    for op in ops {
        let len = key_of(&op).len() + if let Op::Put { value, .. } = &op { value.len() } else { 0 };
        match batches.last_mut() {
            Some(last) if last.len() < OPS_IN_A_TRANSACTION && bytes + len <= BYTES_IN_A_TRANSACTION => {
                bytes += len;
                last.push(op);
            }
            _ => {
                bytes = len;
                batches.push(vec![op]);
            }
        }
    }
    batches
}

/// Applies one transaction of the repair. `unchanged` holds while this repair still owns the store.
async fn apply_if_unchanged(store: &dyn Metadata, unchanged: &[Compare], ops: Vec<Op>) -> Result<(), MetadataError> {
    match store.txn(unchanged.to_vec(), ops).await? {
        TxnOutcome::Succeeded { .. } => Ok(()),
        TxnOutcome::Failed { .. } => Err(interrupted()),
    }
}

fn interrupted() -> MetadataError {
    MetadataError::Unavailable(
        "the repair stopped because another repair is running or a process saved a newer state; retry after 10 s"
            .to_owned(),
    )
}
