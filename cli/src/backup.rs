//! Backups on a disk or in object storage ([`storage`]): format, writing, reading, checking and retention ([`series`]).
//!
//! **Guarantee.** A backup is complete and durable if it has the file `MANIFEST.sum`, and its name does not end in
//! `.partial`. [`Backup::check`] detects every later change and names the affected file. It detects changed bits, and
//! files that are missing, unlisted, truncated or swapped.
//!
//! **Format.** `MANIFEST.json` ([`manifest`]) describes the cut and lists every data file with its size, number of keys
//! and checksum. `MANIFEST.sum` contains the checksum of the manifest. A data file ([`mod@file`]) belongs to one shard
//! group. It has a header that names the group, blocks of compressed records with a checksum each, and an end block
//! with the number of records. Keys ascend within a group, across all its files. In a leaderless
//! keyspace, the siblings of a key are consecutive records.
//!
//! **Recovery to a time.** A continuous backup adds [`increment`]s to a full backup. Together they form a [`chain`],
//! which a restore [`merge`]s into the files of one full backup. The [`timeline`] finds the moment for a time.
//!
//! **Not included.** Versions of values are not saved: a restored value gets a new version. Backups are not encrypted.
//! Checksums detect accidental damage, not deliberate changes.

pub mod chain;
pub mod check;
pub mod file;
mod format_5;
pub mod increment;
pub mod local;
pub mod manifest;
pub mod merge;
pub mod order;
pub mod reader;
#[cfg(feature = "s3")]
mod s3;
pub mod scratch;
pub mod series;
pub mod storage;
pub mod timeline;
pub mod times;
pub mod writer;

pub use crate::records::KeyValueRecord;
pub use check::{Backup, Problem};
pub use manifest::Manifest;

#[cfg(test)]
mod tests;

use anyhow::bail;
use local::LocalDirectory;
use std::path::Path;
use storage::Directory;

/// Returns the directory for a path or for `s3://BUCKET/PREFIX`, without accessing it.
///
/// # Errors
/// The URL or the settings of the object storage are invalid.
pub fn open(location: &Path) -> anyhow::Result<Directory> {
    match location.to_str().and_then(|text| text.split_once("://")) {
        None => Ok(LocalDirectory::at(location)),
        #[cfg(feature = "s3")]
        Some(("s3", rest)) => s3::open(rest),
        #[cfg(not(feature = "s3"))]
        Some(("s3", _)) => bail!("this build lacks the feature `s3`; use a build of `cargo programs`"),
        Some((scheme, _)) => bail!("{scheme}:// is not supported; use a directory or s3://BUCKET/PREFIX"),
    }
}
