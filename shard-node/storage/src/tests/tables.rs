//! Damaged tables, and reads that need the disk.

use super::crash::number;
use super::files;
use super::mirror::open_eager;
use super::reclaim::{GROUPS, eventually, key, overwrite, records, settle};
use crate::*;
use fastrand::Rng;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

const RECORDS: u32 = 300;

/// Returns a closed store whose only table file has one table for each group, and that file.
fn one_file() -> (TempDir, PathBuf) {
    let directory = files::temporary();
    let (mut store, done) = open_eager(directory.path(), 1 << 30);
    for group in GROUPS {
        (0..RECORDS)
            .for_each(|record| store.put(Space::State, key(group, record), number(record.into()).repeat(128).into()));
    }
    settle(&mut store, &done);
    store.close().unwrap();
    let [file] = &files::all(&directory.path().join("tables"))[..] else { panic!("expected one file") };
    (files::copy(directory.path()), file.strip_prefix(&directory).unwrap().to_owned())
}

fn assert_intact(store: &Store) {
    assert_eq!(GROUPS.map(|group| records(store, group)), [RECORDS as usize; 3]);
}

fn damaged_copy(intact: &Path, file: &Path, damage: impl FnOnce(&mut Vec<u8>)) -> TempDir {
    let copy = files::copy(intact);
    files::edit(&copy.path().join(file), damage);
    copy
}

#[test]
#[ignore = "slow"]
fn the_scrub_finds_a_flipped_bit_or_a_bad_sector_and_parity_repairs_it() {
    let (intact, file) = one_file();
    for seed in 0..20 {
        let copy = damaged_copy(intact.path(), &file, |bytes| {
            let at = Rng::with_seed(seed).usize(..bytes.len());
            if seed % 2 == 0 { bytes[at] ^= 1 } else { bytes[at / 4096 * 4096..][..4096].fill(0xff) }
        });
        let (mut store, _done) = open_eager(copy.path(), 1 << 20);
        eventually(&mut store, |_| !copy.path().join(&file).exists());
        assert_eq!((store.counts().damaged_files, store.take_damage()), (1, Vec::new()), "seed {seed}");
        assert_intact(&store);
    }
}

#[test]
fn damage_beyond_the_parity_costs_some_keys_of_one_group() {
    let (intact, file) = one_file();
    let copy = damaged_copy(intact.path(), &file, |bytes| bytes[400_000..420_000].fill(0));
    let (mut store, done) = open_eager(copy.path(), 64 * 1024);
    let mut reports = Vec::new();
    eventually(&mut store, |store| {
        reports = store.take_damage();
        !reports.is_empty()
    });
    let [StorageError::Unreadable { group, file: named, .. }] = &reports[..] else { panic!("{reports:?}") };
    assert_eq!((*group, Path::new(named)), (GROUPS[1], &*copy.path().join(&file)));
    let readable = |store: &Store, group| {
        (0..RECORDS).filter(|record| store.get(Space::State, &key(group, *record)).is_ok()).count() as u32
    };
    assert_eq!([GROUPS[0], GROUPS[2]].map(|group| readable(&store, group)), [RECORDS; 2]);
    assert!((RECORDS - 30..RECORDS).contains(&readable(&store, *group)));
    // Checkpoints and merges continue above the damaged table.
    overwrite(&mut store, &done, *group, (0..2000).map(|record| RECORDS + record % 50));
    GroupStore::reset(&mut store, *group).unwrap();
    settle(&mut store, &done);
    eventually(&mut store, |store| {
        assert_eq!(store.take_damage(), [], "a rebuilt replica must not be reported again");
        !copy.path().join(&file).exists()
    });
    assert_eq!(GROUPS.map(|group| records(&store, group)), [RECORDS as usize, 0, RECORDS as usize]);
}

#[test]
fn one_damaged_copy_in_the_manifest_is_harmless() {
    let (intact, _) = one_file();
    for half in [0, 1] {
        let flip = |bytes: &mut Vec<u8>| {
            let at = half * bytes.len() / 2 + 9;
            bytes[at] ^= 1;
        };
        let copy = damaged_copy(intact.path(), Path::new("checkpoint"), flip);
        assert_intact(&open_eager(copy.path(), 1 << 20).0);
    }
}

/// After a start, no table file is open, so the first read of each needs the pool.
#[test]
fn an_attempt_never_waits_for_the_disk() {
    let (directory, _) = one_file();
    type Read = fn(&Store) -> Result<usize, StorageError>;
    let get: Read = |store| Ok(store.get(Space::State, &key(GROUPS[0], 7))?.map_or(0, |value| value.len()));
    let walk: Read = |store| store.range(Space::State, &[], &[]).try_fold(0, |count, record| record.map(|_| count + 1));
    for (read, expected) in [(get, 1024), (walk, 3 * RECORDS as usize)] {
        let (backend, _, _done) = super::mirror::open_disk(directory.path());
        let (mut store, mut fetch) = (Store::new(Box::new(backend)), Fetch::default());
        assert_eq!(fetch.attempt(|| read(&store)), None);
        eventually(&mut store, |store| !fetch.is_pending() && fetch.attempt(|| read(store)) == Some(Ok(expected)));
        assert_eq!(store.counts().blocking_reads, 0);
    }
}

#[test]
fn a_failed_read_is_no_damage_if_the_whole_disk_fails() {
    let (intact, file) = one_file();
    let copy = damaged_copy(intact.path(), &file, Vec::clear);
    let (backend, _, _done) = super::mirror::open_disk(copy.path());
    let read = || backend.get(Space::State, &key(GROUPS[0], 0));
    assert!(matches!(read(), Err(StorageError::Unreadable { .. })));
    for name in directory::identity::FILES {
        std::fs::remove_file(copy.path().join(name)).unwrap();
    }
    assert!(matches!(read(), Err(StorageError::Io { .. })));
}
