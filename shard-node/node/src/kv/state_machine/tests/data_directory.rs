//! Guards the files of a data directory, a snapshot, and the state that a few entries produce.

use super::transactions::{elsewhere, here, id, part, prepare_at};
use super::*;
use fulcrum_replication::contract::{HardState, LogChange};
use fulcrum_storage::{DataDirectoryOwner, DiskBackend, DiskOptions, Durability, SnapshotSource, put_disk_version};
use fulcrum_test_support::encodings::Encodings;
use fulcrum_types::{NodeId, codec};
use std::fs;
use std::path::Path;
use std::sync::mpsc::{Receiver, channel};

/// All checksums depend on the tag, which is random in a new directory.
const TAG: &str = "tag 7";

fn open(path: &Path) -> (Store, Receiver<()>) {
    let owner = DataDirectoryOwner { cluster: "test".into(), node: NodeId(1) };
    let options = DiskOptions { idle_after: Duration::from_secs(3600), ..DiskOptions::default() };
    let (sender, done) = channel();
    let notifier = Arc::new(move |_| sender.send(()).unwrap_or_default());
    let (backend, _) = DiskBackend::open(path, &owner, options, notifier, || {}).unwrap();
    (Store::new(Box::new(backend)), done)
}

/// Returns the identity file of a new directory, with [`TAG`].
fn identity() -> String {
    let directory = tempfile::tempdir().unwrap();
    drop(open(directory.path()));
    let text = fs::read_to_string(directory.path().join("identity")).unwrap();
    let lines = text.lines().filter(|line| !line.starts_with("checksum "));
    let text: String = lines.flat_map(|line| [if line.starts_with("tag ") { TAG } else { line }, "\n"]).collect();
    format!("{text}checksum {}\n", crc32fast::hash(text.as_bytes()))
}

fn entries() -> Vec<Entry> {
    let large = WriteOp::new("large", Mutation::put(vec![0; value::LARGE_VALUE_BYTES]));
    let prepare = Box::new(prepare_at(id(1), elsewhere(), part().put("d", "5")));
    let payloads = [
        Payload::Noop,
        writes(request(1, 1_000_000, 0), vec![put("a", "1"), put_for("b", "2", 500), increment("c", 3)]),
        writes(None, vec![delete("a"), put_if("c", "4", Condition::Absent), large]),
        Payload::Command(Command::Prepare { at: here(), request: prepare, give_way: None }.encode()),
    ];
    let time = ReplicatedTime(1_000_000);
    (1_u64..)
        .zip(payloads)
        .map(|(index, payload)| Entry { position: LogPosition::new(1, index), time, payload })
        .collect()
}

fn records(store: &Store) -> Vec<(Bytes, Bytes)> {
    Space::ALL.into_iter().flat_map(|space| store.range(space, &[], &[])).map(Result::unwrap).collect()
}

#[test]
fn a_data_directory_keeps_its_bytes() {
    let directory = tempfile::tempdir().unwrap();
    let (path, identity) = (directory.path(), identity());
    fs::write(path.join("identity"), &identity).unwrap();
    let (mut store, done) = open(path);
    let mut group = GroupStore::open(&store, GROUP).unwrap().storage;
    let changes = [
        LogChange::HardState(HardState::default()),
        LogChange::Append(entries()),
        LogChange::EmptyEpoch { epoch: Epoch(1) },
    ];
    changes.iter().for_each(|change| group.change(&mut store, change).unwrap());
    put_disk_version(&mut store, 5);
    let mut machine = StateMachine::open(&store, GROUP, group.generation(), Limits::default(), 10_000).unwrap();
    entries().iter().for_each(|entry| drop(machine.apply(&mut store, entry).unwrap()));
    let batch = store.flush(Durability::Synced).unwrap();
    done.recv().unwrap();
    store.persisted(batch);

    let snapshot = SnapshotSource::new(&store, GROUP, group.generation()).next_part().unwrap().unwrap();
    // Release 0.1.0 has no such field, because all its groups begin in version 1. Another default would change the line.
    let limits = format!("{:?}", Limits::default()).replace(" initial_version: ClusterVersion(1),", "");
    let mut golden = Encodings::default()
        .with_text("identity", &identity)
        .with_text("limits", &format!("{limits}, sweep: {SWEEP_PER_ENTRY}"))
        .with_bytes("journal", &without_padding(fs::read(path.join("journal-0")).unwrap()))
        .with_bytes("snapshot", &snapshot.data);
    let written = records(&store);
    store.close().unwrap();
    let tables =
        fs::read_dir(path.join("tables")).unwrap().map(|file| Path::new("tables").join(file.unwrap().file_name()));
    for name in tables.chain(["synced".into()]) {
        golden = golden.with_bytes(&name.to_string_lossy(), &fs::read(path.join(&name)).unwrap());
    }
    let released = released_checkpoint();
    golden.with_bytes("checkpoint", &released).assert_golden(env!("CARGO_MANIFEST_DIR"), "data-directory");

    // Each version of the compressor has its own output, so only the content of a checkpoint must stay.
    assert_eq!(decompressed(&fs::read(path.join("checkpoint")).unwrap()), decompressed(&released));
    fs::write(path.join("checkpoint"), released).unwrap();
    assert_eq!(records(&open(path).0), written);
}

/// Returns the file `checkpoint` as release 0.1.0 wrote it.
fn released_checkpoint() -> Vec<u8> {
    let golden = include_str!("../../../../tests/data-directory.txt");
    hex::decode(golden.lines().find_map(|line| line.strip_prefix("checkpoint: ")).unwrap()).unwrap()
}

/// Returns the format of a checkpoint, its description of the manifest's log, and its deltas.
fn decompressed(checkpoint: &[u8]) -> (u8, (bool, usize, u32), Vec<Vec<u8>>) {
    let (root, copy) = checkpoint.split_at(checkpoint.len() / 2);
    assert_eq!(root, copy);
    let ([format, checksum @ ..], content) = root.split_first_chunk::<5>().unwrap();
    assert_eq!(*checksum, crc32fast::hash(content).to_be_bytes());

    let (log, mut rest): (_, Bytes) = codec::decode(content).unwrap();
    let mut deltas = Vec::new();
    while !rest.is_empty() {
        deltas.push(lz4_flex::block::decompress_size_prepended(&codec::take_bytes(&mut rest).unwrap()).unwrap());
    }
    (*format, log, deltas)
}

/// The size of a journal file is not part of its format.
fn without_padding(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
    bytes
}
