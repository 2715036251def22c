//! The entry points for fuzzing blocks and the manifest. Each begins behind the checksum, and uses what it has decoded.

use super::block::{Block, BlockBuilder, Compression, Handle, may_hold};
use super::manifest::{Delta, compress_delta};
use super::{FileWriter, Manifest, TableWriter, Tree};
use crate::directory::{DataDirectoryOwner, Directory};
use crate::keys::TreeId;
use crate::os::simulated::on_new_machine;
use crate::reader::Record;
use crate::reserve::{Claim, Reserve};
use crate::space::Space;
use bytes::Bytes;
use fulcrum_types::{NodeId, codec};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Reads `input` as a stored block of data or of an index. Returns whether it is valid.
pub fn read_block(input: &[u8]) -> bool {
    let Some(block) = Block::decode(input.to_vec()) else { return false };

    // Use every record as a read would. A missing check in `decode` then shows as a panic.
    for position in 0..block.len() {
        let key = block.share(block.key(position));
        assert!(block.seek(&key) <= block.len());
        assert!(block.position_at(key.len()) < block.len());
        if let Some((child, filter)) = block.value(position).and_then(Handle::decode) {
            may_hold(filter, child.end());
        }
    }
    true
}

/// Returns valid inputs of [`read_block`].
pub fn block_samples() -> Vec<Vec<u8>> {
    let sample = |compression| {
        let mut builder = BlockBuilder::default();
        builder.add(b"child", Some(&Handle { offset: 7, length: 9, checksum: 1 }.encode(&[1, 2])));
        builder.add(b"deleted", None);
        builder.add(b"value", Some(&[b'v'; 100]));
        builder.finish(compression, <[u8]>::to_vec)
    };
    vec![sample(Compression::None), sample(Compression::Lz4)]
}

/// Reads `input` as the deltas of a manifest, and as one uncompressed delta. Returns whether one of them is valid.
pub fn read_manifest(input: &[u8]) -> bool {
    let sequences = [input.to_vec(), compress_delta(input)].map(Bytes::from);
    let Some(manifest) = sequences.into_iter().find_map(Manifest::decode) else { return false };

    for tree in manifest.pins().values().chain([&manifest.trees]).flat_map(|trees| trees.values()) {
        let merged_runs: usize = tree.merges().map(|output| tree.merge_inputs(output).len()).sum();
        assert!(merged_runs.max(tree.first_mergeable_run(|_| false)) <= tree.runs().len().pow(2));
        assert!(tree.tables().all(|table| table.bytes() <= tree.bytes()));
    }
    true
}

/// Returns a valid input of [`read_manifest`].
pub fn manifest_sample() -> Vec<u8> {
    let key = Bytes::from_static(b"\0\0\0\0\0\0\0\x01\0\0\0\0key");

    // Write a real table with one record, because only a writer can create a `Table`.
    let (table, summary) = on_new_machine(|| -> std::io::Result<_> {
        let owner = DataDirectoryOwner { cluster: "fuzz".into(), node: NodeId(1) };
        let (directory, _) = Directory::open("/data".as_ref(), &owner).map_err(std::io::Error::other)?;
        let reserve = Arc::new(Reserve::new(&directory, 0));
        let mut file = FileWriter::create(&directory.file("1"), 1, reserve, Claim::Checkpoint)?;
        let mut writer = TableWriter::new(&mut file, Compression::None, Space::State, None);
        writer.add(Record::new(key.clone(), None).lend())?;
        Ok((writer.finish()?, file.finish()?.1))
    })
    .expect("the simulated disk has no faults");

    // The manifest has one tree, with two copies of that table and a running merge.
    let mut tree = Tree::default();
    table.iter().chain(&table).for_each(|table| tree.add(table.clone()));
    tree.begin_merge(0, 2);
    let trees = BTreeMap::from([(TreeId::of(Space::State, &key), Arc::new(tree))]);
    let manifest = Manifest { through: 1, files: BTreeMap::from([(1, summary)]), trees, ..Manifest::default() };
    codec::encode(&Delta::between(&Manifest::default(), &manifest)).to_vec()
}
