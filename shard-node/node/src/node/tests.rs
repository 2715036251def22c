//! Tests of the node on an in-memory disk. Tests of single behaviours use scripted fake protocol cores. The remaining
//! tests use the real core.

mod admission;
mod cluster;
mod disk;
mod expiry;
mod fake;
mod reads;
mod snapshots;
mod splits;
mod storage;
mod ticks;
mod watches;
mod writes;
