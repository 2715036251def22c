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
//! # Rules
//! Golden scripts (`voting_N_*`) refer to these rules by number.
//!
//! - Voting rule 1: a replica votes once per epoch, and persists the vote first. It does not vote while its promise to
//!   the primary is valid. It does not vote for a candidate with an older configuration or, in `raft`, with a shorter
//!   log.
//! - Voting rule 2: probes and requests for votes do not begin an epoch by themselves. A replica that returns from a
//!   partition therefore cannot end a healthy epoch.
//!   Exception: a restarted voter that may have forgotten epochs skips them before it votes.
//! - Voting rule 3: an entry of an earlier epoch is committed only together with an entry of the current one (Raft,
//!   section 5.4.2).
//! - Voting rule 4: a primary steps down if it has not heard from a majority for `grace`. It never leads that epoch
//!   again.
//! - Voting rule 5: the next change of the voters waits until a no-op that followed the last change is committed. Two
//!   configurations that are in force at the same time then differ by at most one voter, so their majorities intersect.
//! - Voting rule 6: a voter that has lost its data is removed first and added again later. Replacing it in one step
//!   would create two majorities that do not intersect.
//! - Voting rule 7 (`paxos`): before it leads, the winner of an election persists the most advanced log among its
//!   voters.

pub(in crate::ordered) mod election;
pub(in crate::ordered) mod fetch;
pub(in crate::ordered) mod record;
pub(in crate::ordered) mod to_sync;
pub(in crate::ordered) mod voters;
