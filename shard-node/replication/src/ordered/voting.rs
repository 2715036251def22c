//! Majority voting, for the modes `raft` and `paxos`.
//!
//! Differences to `sync` and `async`:
//!
//! - A majority of the voters elects the primary ([`election`]) and commits entries (`quorum`). The metadata store is
//!   needed only to create a group, and to change the list of nodes that should hold a replica.
//! - The primary changes the voters one at a time, without a compare-and-swap ([`voters`]).
//! - In `paxos`, a candidate can lack entries. It then fetches them from its voters before it leads ([`fetch`]).
//! - A change to `sync` returns the elections to the metadata store ([`to_sync`]).
//!
//! Log, snapshots, flow control, leases, staleness bounds and replicated time are the same in all modes.
//!
//! `docs/design/replication.md` states the rules of voting.

pub(in crate::ordered) mod election;
pub(in crate::ordered) mod fetch;
pub(in crate::ordered) mod record;
pub(in crate::ordered) mod to_sync;
pub(in crate::ordered) mod voters;
