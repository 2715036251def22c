//! The driver of a slot move, as a pure state machine. It has no clock, randomness or I/O.
//!
//! **Guarantees.** At most one group serves a slot at any time. The destination adopts a slot only after it has stored
//! everything that the source applied to that slot. A driver may stop at any point, and two drivers may run at once.
//!
//! **Protocol.** [`Driver::step`] takes the result of the previous effect and returns the next one. The driver keeps
//! only what it has learned from the two groups and the cluster map, and derives each action from that. A new driver
//! therefore needs no recovery code. `docs/design/scaling.md` describes the steps.
//!
//! **Out of scope.** The cluster map decides which slots move. The groups decide what a page contains.

mod batch;
mod burst;
mod cleanup;
mod contract;
mod driver;
mod growth;
#[cfg(test)]
mod tests;
mod times;

pub use contract::{CALL_TIMEOUT, Effect, Input, Phase, Progress};
pub use driver::{Driver, Settings};
