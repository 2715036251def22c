//! Snapshots of a group's state. The `source` splits a state into numbered parts, and `staging` stores them under the
//! next generation. One small write then makes that generation current. Without that write, the parts have no effect.
//!
//! A state that needs several parts begins with an *offer*, which tells the receiver the size. A small state travels as
//! records, and passes through the journal, so it needs no fsync of its own. A *large* state bypasses the journal:
//!
//! | part | the receiver |
//! | --- | --- |
//! | the offer, with the marker | begins [`IncomingTables`](crate::IncomingTables) |
//! | the stored blocks of each run, oldest first | checks them, and copies them into its own tables |
//! | the changes in memory, as records | writes one more run |
//! | the marker | lists the tables in its manifest, and only then confirms the part |
//! | the kept slots and the applied position again | stages them in the batch that installs the snapshot |
//!
//! If the tables have much garbage or orphaned keys, the sender sends the live records instead of its runs.

mod source;
mod staging;

pub use source::{SNAPSHOT_PART_BYTES, SnapshotSource};
pub(super) use staging::Staging;
