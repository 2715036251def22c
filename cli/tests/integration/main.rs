//! Tests of the `fulcrum` command. They form one test binary, because each additional binary adds build time.

mod advise;
mod apply;
mod backup;
mod backup_formats;
#[cfg(feature = "s3")]
mod backup_storage;
mod backup_trouble;
#[cfg(target_os = "linux")]
mod continuous_backup;
mod dev_folder;
mod encryption;
mod end_to_end;
mod lock;
mod moves;
mod records;
mod releases;
mod replay;
mod restore;
mod scale;
mod secrets;
mod siblings;
mod snapshots;
mod support;
mod survival;
mod trial;
