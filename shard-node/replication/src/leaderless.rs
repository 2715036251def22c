//! The mode `leaderless`: every replica accepts reads and writes. `docs/design/leaderless.md` states its
//! guarantees.
//!
//! The design follows Goncalves and others, *Concise server-wide causality management* (DAIS 2015) and *DottedDB* (SRDS
//! 2017). These terms recur:
//!
//! - An **actor** is one incarnation of a replica. A **dot** names one write by its actor and a counter.
//! - The **clock** of a replica is the set of dots that it has seen. Its **base** is the part without gaps.
//! - The **floor** is the part of the clock that every replica is known to have.
//! - The **dot index** maps each dot above the floor to its key.
//!
//! A [`Core`] is a function of its inputs and of its [`Store`]. Suggested reading order:
//!
//! - `contract` - inputs, effects, options and status.
//! - `object`, `counter`, `context` and `clock` - the data, and how it merges.
//! - `core`, `peers` and `records` - the step function, outgoing messages, and the stored state.
//! - `attempts`, `writes` and `reads` - requests of clients.
//! - `marks` - how all attempts of a write become one write.
//! - `time` - how a group tolerates a wrong wall clock.
//! - `membership` - which replicas count for a quorum.
//! - `timeline` - how a group continues after all members have lost their data.
//! - `repair`, `read_repair`, `copy` and `scrub` - how replicas become equal.
//! - `collect` - garbage collection, expiry and the retirement of actors.
//! - `message`, `codec` and `outline` - encodings.

mod attempts;
mod clock;
mod codec;
mod collect;
mod context;
mod contract;
mod copy;
mod core;
mod counter;
mod marks;
mod membership;
mod memory;
mod message;
mod object;
mod outline;
mod peers;
mod prefetch;
mod read_repair;
mod reads;
mod records;
mod repair;
mod rewrites;
mod scrub;
#[cfg(test)]
mod tests;
mod time;
mod timeline;
mod writes;

pub use self::core::Core;
pub use clock::Clock;
pub use context::context_entries;
pub use contract::*;
pub use marks::Request;
pub use memory::MemoryStore;
pub use object::{Imported, Object};
pub use outline::{Outline, Purpose};
pub use rewrites::StoredBytes;
