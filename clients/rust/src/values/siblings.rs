//! The siblings of a key. Both a response and an error can carry them.

use bytes::Bytes;
use fulcrum_types::{Receipt, Sibling, Version};

/// All values of a key. [`Write::replacing`](crate::Write::replacing) replaces them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SiblingsResult {
    /// The key.
    pub key: Bytes,
    /// The concurrent values, oldest first. An absent key has none. In an ordered keyspace, a key has at most one, and
    /// its `written_at_ms` is 0.
    pub values: Vec<Sibling>,
    /// The causal context that covers these values. Empty in an ordered keyspace.
    pub context: Bytes,
    /// The version of the value. `None` for an absent key, and in a leaderless keyspace.
    pub version: Option<Version>,
    /// The receipt, which proves the consistency level that the read achieved.
    pub receipt: Receipt,
}
