//! The parts of [`fulcrum_lab::checked_load`] that only tests use.
//!
//! - [`ledger`] knows the exact state of keys that have one writer at a time.
//! - [`inserts`] writes new keys, and finds the lost ones in any mode.

pub mod inserts;
pub mod ledger;
