//! The mode `leaderless`: every replica accepts reads and writes. `internals/leaderless.md` states its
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
//! - `object`, its `counter`, `context` and `clock` - the data, and how it merges.
//! - `core` - the step function, and the procedures that involve several parts: repair, copies, retirement, splits.
//! - `replica` - what all parts share. It consists of `state`, `actor`, `peers`, `dot_index` and `transfer`.
//! - `attempts`, `apply`, `mutation` and `writes` - the path of a write.
//! - `reads` and `read_repair` - the path of a read.
//! - `request`, `marks` and `inquiry` - how all attempts of a write become one write.
//! - `quorums`, `takeover` and `handover` - which replicas count for a quorum, and how that changes.
//! - `full_disk` - how a group continues without a replica that has no room.
//! - `time` - how a group tolerates a wrong wall clock.
//! - `forced_start` and `timeline` - how a group stops and continues after the loss of too many members' data.
//! - `garbage`, `collect` and `scrub` - background work on the store.
//! - `message`, `records`, `codec` and `outline` - encodings.

mod actor;
mod apply;
mod attempts;
mod clock;
mod codec;
mod collect;
mod context;
mod contract;
mod core;
mod dot_index;
mod forced_start;
mod full_disk;
mod garbage;
mod handover;
mod inquiry;
mod marks;
mod membership;
mod memory;
mod message;
mod mutation;
mod object;
mod outline;
mod pages;
mod peer;
mod peers;
mod quorums;
mod read_repair;
mod reads;
mod records;
mod removals;
mod replica;
mod request;
mod scrub;
mod slot_totals;
mod state;
mod step;
mod takeover;
mod time;
mod timeline;
mod writes;

pub use self::core::{Core, PeerTimes, StoredBytes, WriteTarget};
pub use clock::Clock;
pub use context::context_entries;
pub use contract::*;
pub use memory::MemoryStore;
pub use object::{Object, VisibleValue};
pub use outline::{BodyKind, Outline};
pub use state::ClearedState;
