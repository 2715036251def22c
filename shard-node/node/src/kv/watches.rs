//! Long polls for watches. A poll waits until there are changes or its wait time ends.
//!
//! **Guarantees.** A watch is a cursor over the group's log. The group keeps no state for a watch between two polls, so
//! a slow watcher costs nothing and any replica can serve the next poll. Watches see applied entries only. A poll fails
//! if the log no longer holds the cursor's position, or if a failover lost it. No change is skipped silently.
//!
//! **Protocol.** A poll searches the log alone until it reaches the applied index. Each iteration of the event loop
//! continues a limited number of these polls, each for a bounded part of the log. The poll then joins an index of
//! selections. The replica searches each new entry once for all indexed polls, so their number does not slow writes.
//!
//! A poll that finds a change or times out becomes a read at its requested level. Like any other read, it proves its
//! staleness bound and rejects histories that contradict the session. An empty response thus proves that nothing has
//! changed.
//!
//! **Transactions.** A watch sees the changes of a cross-group transaction at the entry that resolves the transaction
//! in this group, because that entry makes them visible. Until then, each response names the intents on selected keys.
//!
//! **Splits.** A response ends at an entry that gives slots to a child, whatever the poll selects. A poll fails with
//! `Compacted` at an entry that corrects the owned slots after a forced start.
//!
//! **Change history.** The log stays on disk for longer than replication needs it (`retention`). A replica copies the
//! parts that it lacks from its peers (`backfill`).

mod backfill;
mod polls;
mod retention;
pub(super) mod search;

pub(crate) use backfill::{Backfill, BackfillMessage, HistoryTransfer, MissingEntries};
pub(super) use polls::{WatchPoll, Watches};
pub(super) use retention::{ChangeHistory, WatchDemand};
