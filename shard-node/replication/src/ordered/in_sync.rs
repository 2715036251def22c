//! The in-sync set, for the modes `sync` and `async`: elections and changes of the set by compare-and-swap in the
//! metadata store.

pub(in crate::ordered) mod changes;
pub(in crate::ordered) mod election;
pub(in crate::ordered) mod failover_backoff;
pub(in crate::ordered) mod membership;
