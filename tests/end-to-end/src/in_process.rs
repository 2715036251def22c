//! Tests of a whole cluster in one process.

mod alter;
mod backup;
mod client_scenarios;
mod clocks;
mod contention;
mod force;
mod leaderless_api;
mod lifecycle;
mod locks;
mod metadata_outage;
mod mode_cycle;
mod pipeline;
mod placement;
mod ranges;
mod reverted_disk;
mod routers;
mod scale;
mod scale_load;
mod scale_trouble;
mod scale_watch;
mod scans;
mod sessions;
mod siblings;
pub mod support;
mod transactions;
mod transactions_crash;
mod watch;
