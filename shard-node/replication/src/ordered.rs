//! Replication of an ordered log, for the modes `sync`, `async`, `raft` and `paxos`.
//!
//! `sync` and `async` use primary/backup replication based on PacificA, with Kafka's in-sync set. The following text
//! describes these two modes. `raft` and `paxos` share most of the code, but elect the primary and commit entries by
//! votes. See [Voting](#voting).
//!
//! # Guarantees
//! - `sync`: an acknowledged write is durable on every member of the in-sync set. It survives as long as one of them
//!   does. Reads at the primary are linearizable. A backup with a read lease holds every committed entry.
//! - `async`: an acknowledged write is durable on the primary. A failover can lose writes that no other member has
//!   received. A loss certificate lists them (see `backup::certificate`).
//! - Both: each epoch has one primary, and two primaries never serve or acknowledge at once. This requires that clock
//!   rates differ by no more than the drift bound.
//!
//! # Protocol
//! The metadata store holds the group's configuration `{version, epoch, primary, in_sync, replicas}`. The configuration
//! changes only by compare-and-swap on its version, which decides every race.
//!
//! 1. *Normal operation* (PacificA, section 2.2). The primary assigns epoch and index to each entry. It writes the
//!    entry to its disk and sends it to all replicas in parallel. A backup checks that its log contains the previous
//!    entry, appends the new one and acknowledges it once it is durable. In `sync`, an entry is committed when all
//!    members have it on disk. In `async`, the primary's disk is enough.
//! 2. *A backup is silent, disconnected or lags.* The primary removes it from the in-sync set by compare-and-swap.
//!    Commits wait for the backup until that change has succeeded (rule "joint quorum"). The backup becomes a learner
//!    and catches up from the log or from a snapshot. Once the learner holds all committed entries, the primary adds it
//!    to the set again, unless it is on probation.
//! 3. *The primary is silent or disconnected.* A backup that acknowledges a heartbeat promises not to take over for a
//!    short time. The primary's lease ends before these promises do. When a member suspects the primary and its
//!    promises have ended, it tries to become primary of the next epoch by compare-and-swap. The winner records on disk
//!    that it leads the epoch, appends a no-op and replicates its log. It serves clients once the no-op is committed
//!    (rule "new epoch").
//! 4. *The primary loses contact.* It releases the backups from their promises, so that members that can still
//!    reach each other can take over. If no member takes over in time, the primary removes the silent members from the
//!    in-sync set, as far as `min_in_sync` allows.
//! 5. *Logs diverge.* Replicas compare epoch and index to find the last common entry, not a high-water mark (Kafka
//!    KIP-101). If an old primary's last entries conflict with the new primary's log, the old primary removes them. A
//!    replica that may have lost acknowledged entries returns with a new data id, which no in-sync set lists (rule
//!    "data id"). Kafka KIP-966 does the same with eligible leader replicas.
//!
//! # Voting
//! `raft` and `paxos` differ in four ways:
//!
//! - A majority of the voters elects the primary (`replica::voting`) and commits entries (`primary::quorum`). The
//!   metadata store is needed only to create a group, and to change the list of nodes that should hold a replica.
//! - The primary changes the voters one at a time, without a compare-and-swap (`primary::voters`).
//! - In `paxos`, a candidate can lack entries. It then fetches them from its voters before it leads (`backup::fetch`).
//! - A change to `sync` returns the elections to the metadata store (`primary::to_sync`).
//!
//! # Rules
//! `internals/replication.md`, `local-reads.md` and `mode-changes.md` state the rules that comments cite by name.
//!
//! # Messages
//! | message | from, to | content |
//! | --- | --- | --- |
//! | `Append` | primary to all replicas | new entries, commit index and clocks; without entries, a heartbeat |
//! | `Commit` | primary to all replicas | a new commit index that no `Append` has carried |
//! | `Acknowledge` | backup to primary | last durable entry, acknowledged heartbeat, promise, own clock |
//! | `Mismatch` | backup to primary | the previous entry is not in the backup's log; where to continue |
//! | `Stale` | any replica to one that is behind | the newer configuration |
//! | `Snapshot`, `SnapshotProgress` | primary to learner, and back | a chunk; the next chunk needed |
//! | `Canvass`, `CanvassReply` | between replicas without a primary | extent of the log, data id, ability to campaign |
//! | `History` | primary to a replaced replica | the committed history, so that the replica can report its losses |
//! | `TakeOver` | primary to its successor | the lease is given up; take over now (rule "hand-over") |
//! | `RequestVote`, `Vote` | candidate to voters, and back | end of the log (`raft`, `paxos`) |
//! | `Fetch`, `Fetched` | winner of an election to a voter, and back | entries that the winner lacks (`paxos`) |
//! | `Probation` | primary to all replicas | a node has relapsed (rule "probation") |
//! | `NodeHeartbeat` | between nodes | the heartbeats of all idle groups, or their acknowledgements |
//!
//! Messages can be lost, duplicated, reordered and delayed. Each carries the sender's epoch, configuration version,
//! boot id and data id (rule "stale acknowledgements"). The receiver ignores the content of a message of an older epoch
//! and answers with the newer configuration.
//!
//! # Structure
//! | module | type | owns |
//! | --- | --- | --- |
//! | `replica` | [`OrderedReplica`] | the three types below; the dispatch of inputs; changes of epoch and role |
//! | `local` | `LocalState` | what every role has: hard state, log, indexes, the view of the metadata store |
//! | `primary` | `Primary` | the state of its jobs: peers, commits, proposals, lease, reads, hand-over |
//! | `backup` | `Backup` | promises, staleness proofs, campaigns, loss certificates |
//!
//! Both roles borrow `LocalState`, and neither knows the other. The remaining modules are their building blocks.
//!
//! # Limitations
//! - A group in `sync` or `async` cannot change its configuration while the metadata store is unavailable. A group that
//!   needs a change waits until the store is back.
//! - A member that responds but makes no progress delays `sync` commits for `lag_after`. A slow member delays them for
//!   `slow.remove_after`. After a change of primary, these waits start again.
//! - A primary that reaches the metadata store but not its peers stays primary, unless another member takes over in
//!   time.
//! - A snapshot transfer starts over if its sender or its receiver restarts.
//! - Not implemented: witnesses and chain replication. Backups get read leases only in `sync`.

mod backup;
mod failover_backoff;
mod limits;
mod local;
mod log;
mod pace;
mod primary;
mod replica;
mod replicated_time;
mod snapshot;
mod timers;
mod wall;
mod window;

pub use crate::contract::body::{Body, HeartbeatClocks, LogExtent, RangeChecksum, ScrubRange, StateSize};
pub use limits::members_for_writes;
pub use replica::OrderedReplica;
