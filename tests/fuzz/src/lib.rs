//! Fuzz targets for the decoders of files, messages, tokens and backups. No input may make a decoder panic, or allocate
//! memory out of proportion.
//!
//! `cargo fuzz` runs the targets under libFuzzer. The tests of this crate run them with a few random changes of their
//! samples. `internals/testing.md` has the commands.

// Other builds of the workspace must not enable the storage's feature `simulation`, which the targets need.
#![cfg_attr(not(any(test, feature = "libfuzzer")), allow(missing_docs, reason = "the crate is empty"))]
#![cfg(any(test, feature = "libfuzzer"))]

mod backup;
mod messages;
#[cfg(test)]
mod tests;
mod tokens;

use fulcrum_storage::fuzz;

/// A group of decoders.
pub struct Target {
    /// The name for `cargo fuzz run`.
    pub name: &'static str,
    /// Decodes an input, and uses the result. Returns whether a decoder has accepted it.
    pub read: fn(&[u8]) -> bool,
    /// Returns valid inputs.
    pub samples: fn() -> Vec<Vec<u8>>,
}

/// The frames of the journal.
pub const JOURNAL: Target =
    Target { name: "journal", read: fuzz::read_journal, samples: || vec![fuzz::journal_sample()] };
/// The blocks of a table.
pub const TABLE: Target = Target { name: "table", read: fuzz::read_block, samples: fuzz::block_samples };
/// The manifest of the tables.
pub const MANIFEST: Target =
    Target { name: "manifest", read: fuzz::read_manifest, samples: || vec![fuzz::manifest_sample()] };
/// The messages between replicas, and between routers and nodes.
pub const MESSAGES: Target = Target { name: "messages", read: messages::read, samples: messages::samples };
/// Tokens of clients, scans, watches and sessions, and causal contexts.
pub const TOKENS: Target = Target { name: "tokens", read: tokens::read, samples: tokens::samples };
/// The data files and the manifest of a backup.
pub const BACKUP: Target = Target { name: "backup", read: backup::read, samples: backup::samples };

/// Returns the values of the lines of a golden file whose labels begin with `label`.
fn golden_values<'a>(file: &'a str, label: &'a str) -> impl Iterator<Item = &'a str> {
    let lines = file.lines().filter(move |line| line.starts_with(label));
    lines.filter_map(|line| Some(line.split_once(": ")?.1))
}

/// Like [`golden_values`], for values in hexadecimal.
fn golden_bytes<'a>(file: &'a str, label: &'a str) -> impl Iterator<Item = Vec<u8>> {
    golden_values(file, label).filter_map(|text| hex::decode(text).ok())
}
