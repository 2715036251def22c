//! Regression tests under the worst conditions that the protocol must tolerate: very late messages, lost entries,
//! lagging peers.

mod certificates;
mod forced_start;
mod liveness;
mod older_copies;
mod rig;
mod slow_disks;
mod snapshots;
