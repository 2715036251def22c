//! Transactions that span shard groups, by two-phase commit.
//!
//! **Guarantees.** Transactions are strictly serializable, also across keyspaces. No transaction stays in doubt. After
//! any failure, a participant removes the transaction's locks and intents within 5 s. The 5 s start once both the
//! participant and the home group have a primary that can commit.
//!
//! **Request path.** `service` decodes a call and computes its deadline. `pipeline` does so for many calls on one
//! stream. [`fulcrum_two_phase::plan()`] splits a client's commit by group into a [`Plan`](fulcrum_two_phase::Plan) and
//! enforces the limits. The pure core in `two-phase/` executes the plan. `event_loop` feeds events to the core.
//! `effects` sends the core's calls to the groups through a [`GroupClient`](fulcrum_routing::GroupClient).
//! `contents` builds the response. `in_doubt` lists unfinished transactions: it asks all groups directly, without the
//! core.
//!
//! A router runs a coordinator in its own process. `server` runs one as a separate process.
//! `internals/transactions.md` lists the commands, the states and every crash point.
//!
//! **A coordinator has no durable state.** The groups' logs hold everything that must survive a crash, and a restarted
//! coordinator starts empty. If a coordinator stops sending heartbeats, its participants ask the home group to record
//! an abort. If a commit stays unresolved, the home group notifies the participants. A client can retry a request with
//! the same transaction id at any coordinator. The retry returns the outcome or completes the transaction.

mod blocked;
mod contents;
mod coordinator;
mod effects;
mod event;
mod event_loop;
mod in_doubt;
mod internal_attempts;
mod key_queues;
mod load;
mod lock_extent;
mod lock_rights;
mod look_up;
mod lost_home;
mod memory;
mod metrics;
mod range_probe;
mod read_locks;
mod server;
mod service;
mod stopped_groups;
#[cfg(test)]
mod tests;
mod timers;
mod traces;

pub use coordinator::Coordinator;
pub use lock_rights::LockRights;
pub use metrics::Metrics;
pub use server::start;
pub use service::{TransactionObserver, TransactionsService};
