//! The simulated clients. Each [`Workload`](crate::plan::Workload) has a module, and so has the mode `leaderless`.

pub mod applications;
pub mod cuts;
pub mod leaderless;
pub mod local_reads;
pub mod single_keys;
pub mod splits;
pub mod transactions;
pub mod watches;
pub mod whole_reads;
