//! The coordinator's core: two-phase commit as a pure state machine, without clock or I/O.
//!
//! **Guarantees.** A client receives "committed" only after every participant has durably voted yes. It receives
//! "aborted" only if this attempt can never commit, because a participant has durably voted no. In all other cases the
//! client receives `UNKNOWN`. If the coordinator crashes, the groups finish its transactions.
//!
//! **Protocol.** [`TwoPhase::step`]`(now, input) -> effects` is the core's only entry point. For a [`Plan`] with
//! several parts, the core asks all participants to prepare, in the order of its [`Schedule`]. The transaction commits
//! with the last yes. The core then answers the client and notifies the participants. A plan with one part takes a
//! single call. A plan without writes and conditions is only validated. Every call can be repeated, because groups
//! recognise the transaction's id.
//!
//! The core does not check whether a vote is durable. A group responds only after it has committed and applied the log
//! entry.
//!
//! **Splits.** Every plan needs the vote for the slot of the first written key. Until a participant has prepared, the
//! core therefore closes that slot's current owner. If a group no longer owns a key, the core aborts the
//! attempt. If nothing can have been applied, it returns `WrongGroup` instead, and the caller plans again.
//!
//! **Files.** `core` dispatches the inputs. `transaction` has the stages of a commit, and `resolve_queues` notifies the
//! participants. `reads` handles read-only transactions, and `look_up` finds the outcome of earlier ones. All share the
//! `context`, with its `timers` and its `outbox`. `cut` makes the consistent cuts, and `moment` chooses the moment of a
//! whole read. `internal_attempts` repeats commits of increments.
//! `planning` has [`plan()`], which splits a client's request by group. `repeated_commits` has the rules
//! for a commit that is rejected, and `forced_decision` those for the decision of an operator.
//! `key_queues` lets the requests on busy keys take turns before they reach the core, and selects each schedule.
//!
//! **Out of scope.** The plan names the group of each key, and the caller's routing finds the group's primary. The core
//! has no durable state.

mod context;
pub mod contract;
mod core;
pub mod cut;
mod forced_decision;
mod internal_attempts;
mod key_queues;
mod look_up;
pub mod moment;
mod outbox;
mod planning;
mod reads;
mod repeated_commits;
mod resolve_queues;
mod responses;
mod timers;
mod transaction;

pub use contract::*;
pub use core::TwoPhase;
pub use forced_decision::ForcedDecision;
pub use internal_attempts::{AfterAttempt, InternalAttempts, unknown_outcome};
pub use key_queues::{HashedKey, KeyQueues, QueuedCommit, Ticket};
pub use planning::{keyspace_of, place, plan, plan_range, range_rows, session_position};
pub use repeated_commits::{Admission, Rejection, admit, is_recreated, outcome_in_recreated};
pub use responses::is_final;
