//! Invariants that are checked while a simulation runs. Each has its own file.
//!
//! | file | invariant |
//! | --- | --- |
//! | [`configurations`] | every change of a group's configuration follows the protocol (PacificA) |
//! | [`primaries`] | an epoch has one primary; durable epochs and configuration versions never decrease |
//! | [`agreement`] | committed entries are the same on all replicas |
//! | [`acknowledgements`] | in `async`, no epoch acknowledges a write after a later epoch has done so |
//! | [`records`] | a transaction is committed in all its groups or in none, and clients are told so |
//! | [`voting`] | `raft` and `paxos` groups vote, commit and change their voters by the rules |
//! | [`durable`] | nodes that a receipt names have the write on disk |
//!
//! At the end of a run, `fulcrum-checker` checks the responses that clients received. Each replica also asserts its own
//! `check_invariants` after every iteration of its event loop.

pub mod acknowledgements;
pub mod agreement;
pub mod configurations;
pub mod durable;
pub mod primaries;
pub mod records;
pub mod voting;

mod observer;

/// The observations from which the invariants are checked.
#[derive(Debug, Default)]
pub struct InvariantChecker {
    /// The primary of each epoch.
    pub primaries: primaries::Primaries,
    /// Committed entries.
    pub agreement: agreement::Agreement,
    /// The epoch of the latest acknowledgement.
    pub acknowledgements: acknowledgements::Acknowledgements,
    /// The groups' records of transactions.
    pub records: records::Records,
    /// Votes and configurations of `raft` and `paxos` groups.
    pub voting: voting::Voting,
}
