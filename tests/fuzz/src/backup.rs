//! The data files and the manifest of a backup. The first byte of an input selects the decoder.
//!
//! This module includes two source files of the command `fulcrum`. A dependency on that crate would add all servers to
//! the instrumented build.

#[allow(dead_code, reason = "the targets need only the decoders")]
#[path = "../../../cli/src/backup/file.rs"]
mod file;
#[allow(dead_code, reason = "the targets need only the decoders")]
#[path = "../../../cli/src/backup/manifest.rs"]
mod manifest;

use crate::{golden_bytes, golden_values};
use bytes::Bytes;

const GOLDEN: &str = include_str!("../../../cli/tests/backup.txt");
/// The checksum is the last field of a block's header.
const FIELD_BYTES: usize = file::BLOCK_HEADER_BYTES - size_of::<u32>();

/// The record that `file` decodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyValueRecord {
    key: Bytes,
    value: Bytes,
    expires_at_ms: u64,
}

pub(crate) fn read(input: &[u8]) -> bool {
    match input {
        [0, header @ ..] => file::check_header(header, 4, 1).is_ok(),
        [1, block @ ..] => file::read_block(&mut &with_checksum(block)[..], 1).is_ok(),
        // Few random changes survive the decompression, so this input holds the records before their compression.
        [2, count, records @ ..] => {
            let block = block_of(records, u32::from(*count));
            file::read_block(&mut &block[..], 1).is_ok()
        }
        [3, text @ ..] => read_manifest(text),
        _ => false,
    }
}

pub(crate) fn samples() -> Vec<Vec<u8>> {
    let mut samples = Vec::new();
    samples.extend(golden_bytes(GOLDEN, "head: ").map(|header| [vec![0], header].concat()));
    samples.extend(golden_bytes(GOLDEN, "end: ").map(|block| [vec![1], block].concat()));
    for record in golden_bytes(GOLDEN, "record: ") {
        let block = block_of(&record, 1);
        samples.extend([[&[1], &block[..]].concat(), [vec![2, 1], record].concat()]);
    }
    samples.extend(golden_values(GOLDEN, "manifest: ").map(|text| [&[3], text.as_bytes()].concat()));
    samples
}

fn block_of(records: &[u8], count: u32) -> Vec<u8> {
    let mut block = Vec::new();
    file::put_records(&mut block, records, count);
    block
}

/// Replaces the checksum of a block with the right one.
fn with_checksum(block: &[u8]) -> Vec<u8> {
    let Some((header, content)) = block.split_at_checked(file::BLOCK_HEADER_BYTES) else { return block.to_vec() };
    let fields = &header[..FIELD_BYTES];
    [fields, &crc32fast::hash(&[fields, content].concat()).to_le_bytes(), content].concat()
}

fn read_manifest(text: &[u8]) -> bool {
    let Ok(manifest) = serde_json::from_slice::<manifest::Manifest>(text) else { return false };
    for keyspace in &manifest.keyspaces {
        assert!(keyspace.keys <= manifest.keys() && keyspace.bytes <= manifest.bytes());
        drop(keyspace.spec(None, Some(3)));
    }
    assert!(manifest.files().all(|entry| entry.size <= manifest.size()));
    true
}
