//! Searches, scenarios and short runs of the simulation.

mod applications;
mod clock_steps;
mod damage;
mod determinism;
mod distance;
mod increments;
mod key_queues;
mod leaderless;
mod limited_disks;
mod liveness;
mod mode_changes;
mod program;
mod quiescence;
mod read_levels;
mod real_engine;
mod scrubs;
mod searches;
mod seeds;
mod single_faults;
mod snapshots;
mod split_crashes;
mod splits;
mod watches;
mod whole_reads;
