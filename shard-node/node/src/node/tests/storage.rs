//! Tests of the storage engine that need a state machine or a node.

mod group;
#[cfg(target_os = "linux")]
mod power;

use crate::node::{Boot, Node};
use crate::settings::NodeSettings;
use fulcrum_storage::*;
use fulcrum_types::*;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

/// Opens a store on disk whose maintenance takes milliseconds instead of seconds.
fn open_eager(path: &Path, checkpoint_bytes: u64) -> (Store, Receiver<BatchDone>) {
    let options = DiskOptions { checkpoint_bytes, idle_after: Duration::from_millis(40), ..DiskOptions::default() };
    let (sender, done) = channel();
    let notifier: Notifier = Arc::new(move |batch| drop(sender.send(batch)));
    let (backend, _) = DiskBackend::open(path, &owner(), options, notifier, || {}).unwrap();
    (Store::new(Box::new(backend)), done)
}

fn owner() -> DataDirectoryOwner {
    DataDirectoryOwner { cluster: "test".into(), node: NodeId(1) }
}

fn settle(store: &mut Store, done: &Receiver<BatchDone>) {
    while store.flush(Durability::Synced).is_some() {
        let batch = done.recv().unwrap();
        assert_eq!(batch.result, Ok(()));
        store.persisted(batch.id);
    }
}

#[test]
fn a_node_starts_and_replaces_its_own_records_if_their_table_is_unreadable() {
    let directory = tempfile::tempdir().unwrap();
    let (mut store, _done) = open_eager(directory.path(), 1 << 20);
    put_disk_version(&mut store, 7);
    store.close().unwrap();
    for file in fs::read_dir(directory.path().join("tables")).unwrap().map(Result::unwrap) {
        fs::write(file.path(), vec![0; file.metadata().unwrap().len() as usize]).unwrap();
    }
    let (store, _done) = open_eager(directory.path(), 1 << 20);
    assert!(matches!(disk_version(&store), Err(StorageError::Unreadable { .. })));
    let (boot, now) = (Boot { id: BootId(1), clean: true }, Now { mono: Mono(0), wall_ms: 0 });
    Node::open(NodeSettings::new(NodeId(1)), store, boot, || 42, now).unwrap().close().unwrap();
    let (store, _done) = open_eager(directory.path(), 1 << 20);
    assert!(disk_version(&store).unwrap() >= 7, "the disk must not look like an older copy");
    assert_eq!(dropped_tail(&store), Ok(42), "the replicas must compare their logs");
}
