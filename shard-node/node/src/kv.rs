//! Serves keys on the replicated log of a group.
//!
//! Each module imports only from the rows above its own.
//!
//! | modules | contents |
//! | --- | --- |
//! | [`state_machine`] | the replicated state: values, retries, locks, decisions and slots |
//! | `requests` | the reads and writes that are not answered yet |
//! | `replica` | the log and the state of one replica, and the checks of requests |
//! | `hot_slots`, `cuts` | the load of each slot, and the pins that backups and snapshots read |
//! | `transactions`, `watches`, `splits`, `background` | the work of one feature each, in the memory of a replica |
//! | `reads`, `writes` | the paths from an admitted request to its response |
//! | `service` | [`KeyValueService`], which owns all of these and runs the protocol core |

mod background;
mod cuts;
mod hot_slots;
mod reads;
mod replica;
mod requests;
mod service;
mod splits;
pub mod state_machine;
mod transactions;
mod watches;
mod writes;

pub(crate) use cuts::is_operator_pin;
#[cfg(test)]
pub(crate) use cuts::{BACKUPS_MAX, SNAPSHOT_PINS_MAX};
pub(crate) use hot_slots::HotSlots;
pub(crate) use replica::{open_empty_machine, open_machine, scan_bounds};
pub(crate) use service::KeyValueService;
pub(crate) use watches::{BackfillMessage, MissingEntries};
