//! Scale models of a large store. They count the reads of lookups, and the bytes that the manifest writes. Only a
//! large manifest has a log, so the tests of its damage are here too.

use crate::directory::{DataDirectoryOwner, Directory};
use crate::engine::Engine;
use crate::keys::TreeId;
use crate::os::simulated::machine::{Machine, with_disk};
use crate::os::{OpenMode, os};
use crate::reserve::Claim;
use crate::tables::{Compression, FileWriter, Manifest, ManifestWriter, Table, TableWriter, Tables};
use crate::*;
use bytes::Bytes;
use fulcrum_types::{GroupId, NodeId};
use std::sync::Arc;

/// The model stands for 60 million keys and the cache of a node with 1 GiB.
const SCALE: u64 = 1_500;
const KEYS: u64 = 60_000_000 / SCALE;
const CACHE_BYTES: u64 = (192 << 20) / SCALE;
const RUNS: u64 = 16;
const LOOKUPS: u64 = 1_000;

pub(crate) fn engine(cache_bytes: u64) -> Engine {
    let owner = DataDirectoryOwner { cluster: "simulation".into(), node: NodeId(1) };
    let (directory, _) = Directory::open("/data".as_ref(), &owner).unwrap();
    Engine::new(directory, DiskOptions { cache_bytes, ..DiskOptions::default() }, Arc::new(|| {}))
}

fn key(group: u64, number: u64) -> Bytes {
    let noise = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    state_key(GroupId(group), Generation(0), StateKind::Value, &[number.to_be_bytes(), noise.to_be_bytes()].concat())
}

/// Writes a file with one table, and lists both in the manifest.
fn add_file(engine: &Engine, manifest: &mut Manifest, keys: &[Bytes]) -> Table {
    let number = manifest.files.len() as u64;
    os().create_folder(&engine.directory().tables()).unwrap();
    let mut file =
        FileWriter::create(&engine.files.path(number), number, engine.reserve.clone(), Claim::Merge).unwrap();
    let mut writer = TableWriter::new(&mut file, Compression::Lz4, Space::State, None);
    for key in keys {
        writer.add(Record::new(key.clone(), Some(Bytes::from_static(&[7; 480]))).lend()).unwrap();
    }

    let table = writer.finish().unwrap().unwrap();
    manifest.files.insert(number, file.finish().unwrap().1);
    Arc::make_mut(manifest.trees.entry(TreeId::of(Space::State, &keys[0])).or_default()).add(table.clone());
    table
}

/// Looks up new and stored keys in turn, and returns the cache misses of each kind.
fn misses(tables: &Tables) -> [u64; 2] {
    let mut random = fastrand::Rng::with_seed(0);
    let mut misses = [0; 2];
    for is_stored in (0..LOOKUPS).flat_map(|_| [false, true]) {
        let before = tables.files.counters.read().cache_misses;
        let found = tables.get(Space::State, &key(1, 2 * random.u64(..KEYS) + u64::from(is_stored))).unwrap();
        assert_eq!(found.is_some(), is_stored);
        misses[usize::from(is_stored)] += tables.files.counters.read().cache_misses - before;
    }
    misses
}

#[test]
fn filters_stay_in_memory_beside_cold_reads_as_far_as_they_fit() {
    Machine::new(0).enter();
    let mut manifest = Manifest::default();
    for run in 0..RUNS {
        let keys = Vec::from_iter((run..KEYS).step_by(RUNS as usize).map(|number| key(1, 2 * number + 1)));
        add_file(&engine(CACHE_BYTES), &mut manifest, &keys);
    }

    let [[new, stored], [new_in_small_cache, _]] = [CACHE_BYTES, CACHE_BYTES * 2 / 3].map(|cache_bytes| {
        let tables = engine(cache_bytes).tables(manifest.trees.clone());
        misses(&tables)
    });
    println!("{LOOKUPS} lookups miss {new} (new), {stored} (stored), {new_in_small_cache} (new, small cache)");
    assert!(new <= LOOKUPS / 10 && stored <= LOOKUPS * 21 / 10);
    assert!(new_in_small_cache <= LOOKUPS * RUNS / 3);
}

#[test]
#[ignore = "slow"]
fn an_edit_of_the_manifest_writes_less_than_a_page_at_any_number_of_files() {
    // 6,400 files of 32 MiB hold 200 GiB.
    let [small, large] = [400, 6_400].map(bytes_per_edit);
    println!("an edit writes {small} bytes at 400 files, and {large} at 6,400");
    assert!(small.max(large) <= 4096);
}

fn bytes_per_edit(files: u64) -> u64 {
    const GROUPS: u64 = 50;
    const EDITS: u64 = 300;
    Machine::new(0).enter();
    let engine = engine(CACHE_BYTES);
    let mut writer = ManifestWriter::open(engine.directory()).unwrap();
    let mut manifest = Manifest::default();

    // No table is read, so copies of one table can stand for all. It is large enough to extend a run.
    let table = add_file(&engine, &mut manifest, &Vec::from_iter((0..200).map(|number| key(GROUPS, number))));
    let add_copy = |manifest: &mut Manifest, file: u64| {
        let mut copy = table.clone();
        copy.file = file;
        copy.keys.start = key(file % GROUPS, 2 * file);
        copy.keys.end = key(file % GROUPS, 2 * file + 1);
        manifest.files.insert(file, manifest.files[&0].clone());
        Arc::make_mut(manifest.trees.entry(TreeId::of(Space::State, &copy.keys.start)).or_default()).add(copy);
    };
    (1..files).for_each(|file| add_copy(&mut manifest, file));

    // The count includes the rewrite at the first edit.
    let before = with_disk(|disk| disk.written_bytes);
    for file in files..files + EDITS {
        add_copy(&mut manifest, file);
        writer.store(engine.directory(), &manifest).unwrap();
    }
    assert!(content(ManifestWriter::open(engine.directory()).unwrap().stored()) == content(&manifest));
    (with_disk(|disk| disk.written_bytes) - before) / EDITS
}

fn content(manifest: &Manifest) -> String {
    format!("{:?}", (&manifest.files, &manifest.trees))
}

#[test]
fn damage_to_the_log_of_the_manifest_never_rolls_it_back() {
    let damages: [fn(&std::path::Path); 3] = [
        |path| os().remove(path).unwrap(),
        |path| os().open(path, OpenMode::Write).and_then(|file| file.set_len(file.length()? - 1)).unwrap(),
        |path| os().open(path, OpenMode::Write).and_then(|file| file.write_all_at(b"rot", file.length()? - 3)).unwrap(),
    ];
    for (damage, first) in damages.into_iter().flat_map(|damage| [(damage, 0), (damage, 1)]) {
        Machine::new(0).enter();
        let engine = engine(CACHE_BYTES);
        let directory = engine.directory();
        let mut writer = ManifestWriter::open(directory).unwrap();
        let mut manifest = Manifest::default();
        for group in 0..30 {
            add_file(&engine, &mut manifest, &[key(group, group)]);
            writer.store(directory, &manifest).unwrap();
        }
        let copies = Vec::from_iter(Manifest::log_paths(directory).filter(|path| os().exists(path)));
        let reopened = || ManifestWriter::open(directory).map(|writer| content(writer.stored()));
        assert!(copies.len() == 2 && !writer.find_damage(directory));

        damage(&copies[first]);
        assert_eq!(reopened(), Ok(content(&manifest)));
        assert!(writer.find_damage(directory));
        damage(&copies[1 - first]);
        assert!(matches!(reopened(), Err(StorageError::CorruptStore { .. })));

        writer.store(directory, &manifest).unwrap();
        assert_eq!(reopened(), Ok(content(&manifest)));
    }
}

#[test]
#[ignore = "slow"]
fn a_power_loss_at_any_operation_leaves_the_old_or_the_new_manifest() {
    Machine::new(0).enter();
    let mut manifest = Manifest::default();
    let mut versions = vec![manifest.clone()];
    // These edits are a rewrite, an append to the log, and a rewrite into the other files.
    for groups in [0..8, 8..24, 24..25] {
        groups.for_each(|group| drop(add_file(&engine(0), &mut manifest, &[key(group, group)])));
        versions.push(manifest.clone());
    }

    let mut most_stored = 0;
    for seed in 0..2_000 {
        Machine::new(seed).enter();
        let engine = engine(0);
        let directory = engine.directory();
        let mut writer = ManifestWriter::open(directory).unwrap();
        with_disk(|disk| disk.crash_after(seed % 40));
        let stored = versions[1..].iter().take_while(|version| writer.store(directory, version).is_ok()).count();
        most_stored = most_stored.max(stored);

        with_disk(|disk| {
            disk.end_faults();
            disk.files.lose_power(&mut fastrand::Rng::with_seed(seed));
        });
        let found = ManifestWriter::open(directory).unwrap().stored().files.len();
        assert!(versions[stored..].iter().take(2).any(|version| version.files.len() == found), "seed {seed}");
    }
    assert_eq!(most_stored, 3, "the crashes must reach the last operation");
}
