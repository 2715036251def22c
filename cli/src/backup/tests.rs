//! Tests that a backup reads back as written, and that the check detects every later change and names the affected
//! file.

mod chains;
mod series;

use super::check::{Backup, Problem, ProblemKind};
use super::increment::{Increment, IncrementName, KeyChange};
use super::local::LocalDirectory;
use super::manifest::{
    ContinuousEntry, FORMAT, FileEntry, GroupEntry, KeyspaceEntry, MANIFEST, MANIFEST_SUM, Manifest, OlderKeyspace,
    checksum,
};
use super::reader::GroupRecords;
use super::storage::Directory;
use super::writer::{BackupWriter, GroupWriter};
use super::{KeyValueRecord, file};
use bytes::Bytes;
use file::Damage;
use fulcrum_cluster::keyspace::KeyspaceOptions;
use fulcrum_test_support::encodings::Encodings;
use std::fs;
use std::path::{Path, PathBuf};

/// Data file size limit for the tests. It is small, so that each group needs several files.
const FILE_BYTES: usize = 300;

fn record(number: u64) -> KeyValueRecord {
    // Use incompressible values. Otherwise a file would have one short block and few bytes to damage.
    let value: Vec<u8> = (0..60u64)
        .map(|n| (number.wrapping_mul(6_364_136_223_846_793_005).rotate_left((n % 64) as u32) >> 7) as u8)
        .collect();
    KeyValueRecord {
        key: format!("key {number:04}").into(),
        value: value.into(),
        expires_at_ms: if number.is_multiple_of(3) { number * 1_000 + 1 } else { 0 },
    }
}

fn create(path: &Path) -> std::io::Result<BackupWriter> {
    BackupWriter::create(&LocalDirectory::at(path))
}

fn partial(target: &BackupWriter) -> PathBuf {
    target.directory().to_string().into()
}

fn finish(target: &BackupWriter, manifest: &Manifest) -> std::io::Result<()> {
    target.complete(manifest).and_then(|()| target.publish())
}

fn group(folder: &Directory, id: u64, keys: std::ops::Range<u64>) -> GroupEntry {
    let mut entry =
        GroupEntry { id, epoch: 1, index: 7, time_ms: 9, highest_version: 0, keys: 0, bytes: 0, files: Vec::new() };
    let mut writer = GroupWriter::with_blocks(folder, id, FILE_BYTES, 200);
    for number in keys {
        writer.add(&record(number)).unwrap();
    }
    (entry.keys, entry.bytes) = (writer.keys(), writer.bytes());
    entry.files = writer.finish().unwrap();
    entry
}

fn manifest(groups: Vec<GroupEntry>) -> Manifest {
    let keyspace = KeyspaceEntry {
        name: "orders".into(),
        id: 1,
        receipt: "one moment".into(),
        settings: (&KeyspaceOptions::default()).into(),
        keys: groups.iter().map(|group| group.keys).sum(),
        bytes: groups.iter().map(|group| group.bytes).sum(),
        groups,
    };
    Manifest {
        format: FORMAT,
        fulcrum: "0.1.0".into(),
        cluster_id: "test".into(),
        map_version: 3,
        cut: "cut-1".into(),
        begun_at_ms: 1,
        moment_ms: 1_000,
        sequence: 1,
        continuous: None,
        ended_at_ms: 2,
        all_keyspaces: true,
        metadata: Default::default(),
        keyspaces: vec![keyspace],
        older: Vec::new(),
    }
}

/// Creates a backup of two groups with several files each and one group without keys.
fn backup(parent: &Path) -> (PathBuf, Manifest) {
    let folder = parent.join("backup");
    let target = create(&folder).unwrap();
    let groups = vec![
        group(target.directory(), 4, 0..14),
        group(target.directory(), 5, 14..20),
        group(target.directory(), 6, 0..0),
    ];
    let manifest = manifest(groups);
    finish(&target, &manifest).unwrap();
    (folder, manifest)
}

fn names(folder: &Path) -> Vec<String> {
    let mut names: Vec<String> =
        fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

fn check(folder: &Path, seen: impl FnMut(u64)) -> Result<Manifest, Vec<Problem>> {
    let backup = Backup::open(&LocalDirectory::at(folder)).map_err(|problem| vec![problem])?;
    let problems = backup.check(seen);
    if problems.is_empty() { Ok(backup.manifest) } else { Err(problems) }
}

fn problems(folder: &Path) -> Vec<Problem> {
    check(folder, |_| {}).expect_err("the check fails")
}

/// Returns whether the first problem names the file `name` and has a remedy. Damage to `MANIFEST.sum` is reported as a
/// problem with the manifest.
fn names_it(problems: &[Problem], name: &str) -> bool {
    let name = if name == MANIFEST_SUM { MANIFEST } else { name };
    problems[0].file == name && !problems[0].remedy.is_empty()
}

fn block_of(records: &[u8], count: u32) -> Vec<u8> {
    let mut block = Vec::new();
    file::put_records(&mut block, records, count);
    block
}

#[test]
fn the_largest_block_is_readable_if_it_does_not_compress() {
    use fulcrum_cluster::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
    let noise = |bytes: usize| {
        let hashes = (0..bytes / 8).map(|number| xxhash_rust::xxh3::xxh3_64(&(bytes + number).to_le_bytes()));
        Bytes::from_iter(hashes.flat_map(u64::to_le_bytes))
    };
    let mut content = bytes::BytesMut::new();
    let sizes = [(8, file::BLOCK_BYTES - 32), (MAX_KEY_BYTES, MAX_VALUE_BYTES)];
    let records =
        sizes.map(|(key, value)| KeyValueRecord { key: noise(key), value: noise(value), expires_at_ms: u64::MAX });
    (records.iter()).for_each(|record| file::put_record(&mut content, record));
    let block = block_of(&content, 2);
    assert_eq!(block.len(), file::BLOCK_HEADER_BYTES + content.len());
    assert!(file::read_block(&mut &block[..], 1) == Ok(file::Block::Records(records.into())));
}

/// Omits compressed blocks, because their bytes depend on the version of the compressor.
#[test]
fn the_format_matches_the_golden_file() {
    let mut content = bytes::BytesMut::new();
    file::put_record(&mut content, &record(3));
    let files = vec![FileEntry { name: file::name(4, 1), size: 2, keys: 1, checksum: checksum(b"content") }];
    let group = GroupEntry { id: 4, epoch: 1, index: 7, time_ms: 9, highest_version: 5, keys: 1, bytes: 6, files };
    let name = IncrementName::parse("3-6-4_1-5-2_7.changes").unwrap();
    let mut changes = bytes::BytesMut::new();
    for change in [KeyChange::Put("v".into(), 5), KeyChange::Delete, KeyChange::Renew(6)] {
        file::put_record(&mut changes, &change.in_keyspace(1, b"k"));
    }
    Encodings::default()
        .with_bytes("head", &file::encode_header(4, 1))
        .with_bytes("record", &content)
        .with_bytes("changes", &changes)
        .with_bytes("increment", &Increment::default().encode(name))
        .with_bytes("end", &file::encode_end(1))
        .with_text("manifest", &serde_json::to_string(&manifest(vec![group])).unwrap())
        .assert_golden(env!("CARGO_MANIFEST_DIR"), "backup");
}

#[test]
fn a_backup_reads_back_and_passes_the_check() {
    let parent = tempfile::tempdir().unwrap();
    let (folder, manifest) = backup(parent.path());
    let mut seen = 0;
    assert_eq!(check(&folder, |keys| seen += keys), Ok(manifest.clone()));
    assert_eq!((seen, manifest.keys()), (20, 20));
    let files: Vec<_> = manifest.files().collect();
    assert!(files.len() >= 4, "{} files", files.len());
    let mut read = Vec::new();
    for mut group in GroupRecords::of_keyspace(&LocalDirectory::at(&folder), &manifest.keyspaces[0]) {
        read.extend(std::iter::from_fn(|| group.next_record().unwrap()));
    }
    assert_eq!(read, (0..20).map(record).collect::<Vec<_>>());
}

#[test]
fn an_existing_directory_is_not_overwritten() {
    let parent = tempfile::tempdir().unwrap();
    let (folder, _) = backup(parent.path());
    assert!(create(&folder).unwrap_err().to_string().contains("already exists"));
    let other = parent.path().join("other");
    let target = create(&other).unwrap();
    assert!(create(&other).is_err(), "another backup is in progress");
    let partial = partial(&target);
    assert!(problems(&partial)[0].reason.contains("never finished"));
    target.abandon().unwrap();
    assert!(!partial.exists() && !other.exists());
}

#[test]
fn a_trailing_slash_is_ignored() {
    let parent = tempfile::tempdir().unwrap();
    let target = create(&parent.path().join("backup/")).unwrap();
    assert_eq!(partial(&target), parent.path().join("backup.partial"));
    finish(&target, &manifest(Vec::new())).unwrap();
    assert!(check(&parent.path().join("backup"), |_| {}).is_ok());
}

#[test]
fn unusable_directory_names_are_rejected_at_the_start() {
    let parent = tempfile::tempdir().unwrap();
    let unfinished = create(&parent.path().join("backup.partial")).unwrap_err();
    assert!(unfinished.to_string().contains("unfinished backup"), "{unfinished}");
    let link = parent.path().join("link");
    std::os::unix::fs::symlink("nowhere", &link).unwrap();
    let taken = create(&link).unwrap_err();
    assert!(taken.to_string().contains("already exists"), "{taken}");
    let above = create(&parent.path().join("none/..")).unwrap_err();
    assert!(above.to_string().contains("has no directory name"), "{above}");
    assert_eq!(names(parent.path()), ["link"]);
}

#[test]
fn a_failed_step_is_reported_and_the_backup_can_be_abandoned() {
    let parent = tempfile::tempdir().unwrap();
    let folder = parent.path().join("backup");
    let target = create(&folder).unwrap();
    // Create a directory at the manifest's path. Writing the manifest then fails, as it would on a full disk.
    fs::create_dir(partial(&target).join(MANIFEST)).unwrap();
    let reported = finish(&target, &manifest(Vec::new())).unwrap_err().to_string();
    assert!(reported.contains(MANIFEST), "{reported}");
    target.abandon().unwrap();
    assert_eq!(names(parent.path()), [""; 0]);

    // A listed data file is removed or replaced before the backup is finished.
    for spoil in [|path: &Path| fs::remove_file(path).unwrap(), |path: &Path| fs::write(path, "").unwrap()] {
        let target = create(&folder).unwrap();
        let group = group(target.directory(), 4, 0..14);
        spoil(&partial(&target).join(&group.files[1].name));
        let name = group.files[1].name.clone();
        let reported = finish(&target, &manifest(vec![group])).unwrap_err().to_string();
        assert!(reported.contains(&name), "{reported}");
        target.abandon().unwrap();
        assert_eq!(names(parent.path()), [""; 0]);
    }

    let target = create(&folder).unwrap();
    let partial = partial(&target);
    fs::create_dir_all(folder.join("existing")).unwrap();
    let reported = finish(&target, &manifest(Vec::new())).unwrap_err().to_string();
    assert!(reported.contains("backup.partial is complete"), "{reported}");
    fs::rename(partial, parent.path().join("named")).unwrap();
    assert!(check(&parent.path().join("named"), |_| {}).is_ok());
}

#[test]
fn files_outside_the_directory_are_rejected() {
    let parent = tempfile::tempdir().unwrap();
    let (folder, manifest) = backup(parent.path());
    let name = manifest.keyspaces[0].groups[0].files[0].name.clone();
    let (path, aside) = (folder.join(&name), parent.path().join("aside"));
    fs::rename(&path, &aside).unwrap();
    for elsewhere in ["../aside".to_owned(), aside.to_str().unwrap().to_owned()] {
        let mut changed = manifest.clone();
        changed.keyspaces[0].groups[0].files[0].name.clone_from(&elsewhere);
        rewrite(&folder, &changed);
        let found = check(&folder, |_| {}).expect_err(&elsewhere);
        assert!(found[0].reason.contains("invalid file name"), "{found:?}");
    }
    rewrite(&folder, &manifest);
    std::os::unix::fs::symlink(&aside, &path).unwrap();
    let found = problems(&folder);
    assert!(found[0].file == name && found[0].reason.contains("a symbolic link"), "{found:?}");
    // The check also rejects a manifest that is a symbolic link or a directory.
    fs::remove_file(&path).unwrap();
    fs::rename(&aside, &path).unwrap();
    fs::rename(folder.join(MANIFEST), &aside).unwrap();
    std::os::unix::fs::symlink(&aside, folder.join(MANIFEST)).unwrap();
    let found = problems(&folder);
    assert!(found[0].file == MANIFEST && found[0].reason.contains("a symbolic link"), "{found:?}");
    fs::remove_file(folder.join(MANIFEST)).unwrap();
    fs::create_dir(folder.join(MANIFEST)).unwrap();
    let found = problems(&folder);
    assert!(found[0].file == MANIFEST && found[0].reason.contains("not a regular file"), "{found:?}");
}

#[test]
fn a_missing_backup_is_distinguished_from_an_unfinished_one() {
    let parent = tempfile::tempdir().unwrap();
    let folder = parent.path().join("backup");
    assert_eq!(problems(&folder)[0].reason, "no such directory");
    let target = create(&folder).unwrap();
    let found = problems(&folder);
    assert!(found[0].reason.contains("backup.partial exists: the backup was never finished"), "{found:?}");
    // Object storage has no rename, so the checksum of the manifest must mark the end by itself.
    finish(&target, &manifest(Vec::new())).unwrap();
    fs::remove_file(folder.join(MANIFEST_SUM)).unwrap();
    assert_eq!(problems(&folder)[0].kind, ProblemKind::Unfinished);
}

#[test]
#[ignore = "slow"]
fn every_changed_bit_is_detected() {
    let parent = tempfile::tempdir().unwrap();
    let (folder, _) = backup(parent.path());
    for name in names(&folder) {
        let path = folder.join(&name);
        let whole = fs::read(&path).unwrap();
        for at in 0..whole.len() {
            let mut changed = whole.clone();
            changed[at] ^= 1 << (at % 8);
            fs::write(&path, &changed).unwrap();
            let found = problems(&folder);
            assert!(names_it(&found, &name), "{name}, byte {at}: {found:?}");
        }
        fs::write(&path, &whole).unwrap();
    }
    assert!(check(&folder, |_| {}).is_ok());
}

#[test]
#[ignore = "slow"]
fn truncated_and_extended_files_are_detected() {
    let parent = tempfile::tempdir().unwrap();
    let (folder, _) = backup(parent.path());
    for name in names(&folder) {
        let path = folder.join(&name);
        let whole = fs::read(&path).unwrap();
        for length in 0..whole.len() {
            fs::write(&path, &whole[..length]).unwrap();
            let found = problems(&folder);
            assert!(names_it(&found, &name), "{name}, truncated to {length}: {found:?}");
        }
        fs::write(&path, [&whole[..], b"x"].concat()).unwrap();
        assert!(names_it(&problems(&folder), &name), "{name}, extended by one byte");
        fs::write(&path, &whole).unwrap();
    }
}

#[test]
fn missing_extra_and_swapped_files_are_detected() {
    let parent = tempfile::tempdir().unwrap();
    let (folder, manifest) = backup(parent.path());
    for name in names(&folder) {
        let (path, aside) = (folder.join(&name), parent.path().join("aside"));
        fs::rename(&path, &aside).unwrap();
        let found = problems(&folder);
        let named = found[0].file == name || name == MANIFEST_SUM && found[0].file == MANIFEST_SUM;
        assert!(named && found.len() == 1, "{name} is missing: {found:?}");
        fs::rename(&aside, &path).unwrap();
    }
    let extra = folder.join("group-9-00001.data");
    fs::write(&extra, file::encode_header(9, 1)).unwrap();
    let found = problems(&folder);
    assert_eq!((found.len(), found[0].file.as_str()), (1, "group-9-00001.data"));
    fs::remove_file(&extra).unwrap();

    let files: Vec<String> = manifest.files().map(|file| file.name.clone()).collect();
    for (number, one) in files.iter().enumerate() {
        for other in &files[number + 1..] {
            let (one, other) = (folder.join(one), folder.join(other));
            let swap = || {
                let aside = parent.path().join("aside");
                fs::rename(&one, &aside).unwrap();
                fs::rename(&other, &one).unwrap();
                fs::rename(&aside, &other).unwrap();
            };
            swap();
            let found = problems(&folder);
            assert!(found.len() >= 2, "{one:?} and {other:?} are swapped: {found:?}");
            assert!(found[0].reason.contains("another file's name"), "{found:?}");
            swap();
        }
    }
    assert!(check(&folder, |_| {}).is_ok());
}

#[test]
fn stray_files_are_no_damage_but_misplaced_increments_are() {
    let parent = tempfile::tempdir().unwrap();
    let (folder, manifest) = backup(parent.path());
    for name in [".DS_Store", "._group-4-00001.data", "._increments", "Thumbs.db", "notes.txt", "MANIFEST.json.bak"] {
        fs::write(folder.join(name), "view").unwrap();
    }
    fs::create_dir(folder.join("lost+found")).unwrap();
    assert_eq!(check(&folder, |_| {}), Ok(manifest.clone()));

    for name in ["increments 2", "Increments.bak", "3-6-4_1-5-2_7.changes"] {
        fs::create_dir(folder.join(name)).unwrap();
        assert!(names_it(&problems(&folder), name), "{name}");
        fs::remove_dir(folder.join(name)).unwrap();
    }

    // In a chain without increments, any folder can be the renamed one.
    let continuous = ContinuousEntry { token: String::new(), every_ms: 1, selection: [].into() };
    rewrite(&folder, &Manifest { continuous: Some(continuous), ..manifest });
    assert!(names_it(&problems(&folder), "lost+found"));
}

/// Rewrites the manifest and its checksum. The check can then fail only because the manifest does not match the data
/// files.
fn rewrite(folder: &Path, manifest: &Manifest) {
    let text = serde_json::to_vec(manifest).unwrap();
    fs::write(folder.join(MANIFEST), &text).unwrap();
    fs::write(folder.join(MANIFEST_SUM), format!("{}\n", checksum(&text))).unwrap();
}

#[test]
fn a_manifest_that_does_not_match_its_files_is_detected() {
    let parent = tempfile::tempdir().unwrap();
    let (folder, manifest) = backup(parent.path());
    let wrongs: [fn(&mut Manifest); 8] = [
        |manifest| manifest.format += 1,
        |manifest| manifest.keyspaces[0].keys += 1,
        |manifest| manifest.keyspaces[0].groups[0].keys += 1,
        |manifest| {
            manifest.keyspaces[0].bytes += 1;
            manifest.keyspaces[0].groups[1].bytes += 1;
        },
        |manifest| manifest.keyspaces[0].groups[0].files[0].size += 1,
        |manifest| manifest.keyspaces[0].groups[0].files[0].checksum = "0".repeat(32),
        |manifest| manifest.keyspaces[0].groups[0].files.swap(0, 1),
        |manifest| manifest.keyspaces[0].groups[0].id = 40,
    ];
    for (number, wrong) in wrongs.into_iter().enumerate() {
        let mut changed = manifest.clone();
        wrong(&mut changed);
        rewrite(&folder, &changed);
        assert!(!problems(&folder).is_empty(), "change {number}");
    }
    rewrite(&folder, &manifest);
    assert!(check(&folder, |_| {}).is_ok());
}

#[test]
fn keys_out_of_order_are_detected() {
    let parent = tempfile::tempdir().unwrap();
    let folder = parent.path().join("backup");
    let target = create(&folder).unwrap();
    let mut writer = GroupWriter::new(target.directory(), 4);
    for number in [1, 3, 2] {
        writer.add(&record(number)).unwrap();
    }
    let (keys, bytes) = (writer.keys(), writer.bytes());
    let group = GroupEntry {
        id: 4,
        epoch: 1,
        index: 7,
        time_ms: 9,
        highest_version: 0,
        keys,
        bytes,
        files: writer.finish().unwrap(),
    };
    finish(&target, &manifest(vec![group])).unwrap();
    assert!(problems(&folder)[0].reason.contains("out of order at 'key 0002'"));
}

#[test]
fn changed_blocks_are_rejected_without_a_panic() {
    let whole = block_of(&[0; 64], 3);
    for at in 0..whole.len() {
        for bit in 0..8 {
            let mut changed = whole.clone();
            changed[at] ^= 1 << bit;
            assert!(file::read_block(&mut &changed[..], 1).is_err(), "byte {at}");
        }
    }
    assert_eq!(file::read_block(&mut &b""[..], 1), Err(Damage::Truncated));
    let empty = KeyValueRecord { key: Bytes::new(), value: Bytes::new(), expires_at_ms: 0 };
    assert_eq!(file::read_block(&mut &block_of(&[0; 16], 1)[..], 1), Ok(file::Block::Records(vec![empty])));
}
