//! Tests the guarantees of the store on both backends.

mod batch;
mod checkpoint;
mod crash;
mod damage;
mod deleted;
pub(crate) mod files;
mod format_check;
#[cfg(target_os = "linux")]
mod full;
mod mirror;
mod reclaim;
mod splits;
mod tables;
