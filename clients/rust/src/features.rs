//! Layer 6: the calls that combine several requests or keep state between them, and the calls for operators.

pub(crate) mod admin;
pub(crate) mod backup;
pub(crate) mod feed;
pub(crate) mod held_locks;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod mirror;
pub(crate) mod snapshot;
pub(crate) mod transaction;
pub(crate) mod typed;
pub(crate) mod update;
pub(crate) mod watch;
