//! Tests of the `fulcrum` command. They form one test binary, because each additional binary adds build time.

mod advise;
mod apply;
mod backup;
mod backup_trouble;
mod encryption;
mod end_to_end;
#[cfg(target_os = "linux")]
mod follower;
mod lock;
mod moves;
mod records;
mod replay;
mod restore;
mod scale;
mod siblings;
mod snapshots;
mod support;
