//! The thread that checks the parts of large snapshots, and writes them as tables.
//!
//! Each table has its own file. A table ends at the size of a merge step, and a run ends where the keys start over. No
//! manifest lists the files before the snapshot is complete, so the start after a crash deletes them.

use super::RUNS_MAX;
use super::incoming::{Arrival, IncomingTables, Job};
use super::part::{Item, MARKER};
use crate::engine::Engine;
use crate::error::StorageError;
use crate::kept_slots::KeptSlots;
use crate::keys::TreeId;
use crate::maintenance::step_bytes;
use crate::os::{JoinHandle, Receiver, channel, spawn};
use crate::reader::Record;
use crate::reserve::Claim;
use crate::space::Space;
use crate::splits::ForkProgress;
use crate::tables::{Compression, FileWriter, TableWriter, Tree};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Sender;

/// Handle of the thread. Dropping it ends the thread.
pub(crate) struct ReceiverThread {
    jobs: Sender<Job>,
    thread: Option<JoinHandle<()>>,
    snapshots: u64,
}

impl ReceiverThread {
    pub(crate) fn start(engine: Arc<Engine>) -> io::Result<Self> {
        let (jobs, inbox) = channel();
        let thread = spawn("storage-receiver", move || run(&engine, &inbox))?;
        Ok(Self { jobs, thread: Some(thread), snapshots: 0 })
    }

    pub(crate) fn begin(&mut self, state: TreeId) -> IncomingTables {
        self.snapshots += 1;
        IncomingTables::new(self.snapshots, state, self.jobs.clone())
    }
}

impl Drop for ReceiverThread {
    fn drop(&mut self) {
        // `Engine::guard` has recorded any failure of the thread.
        let _ = self.jobs.send(Job::Stop);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn run(engine: &Engine, inbox: &Receiver<Job>) {
    let mut writers = BTreeMap::new();
    loop {
        match inbox.recv() {
            Ok(Job::Write { id, arrival, content }) => {
                let bytes = content.len();
                let writer = writers.entry(id).or_insert_with(|| TreeWriter::new(engine, arrival.clone()));
                if arrival.result.get().is_some() || !writer.try_write(content) {
                    writers.remove(&id);
                    arrival.result.get_or_init(|| ForkProgress::Failed);
                }

                engine.reserve.measure();
                arrival.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
                engine.pool.wake_event_loop();
            }
            Ok(Job::Release { id }) => drop(writers.remove(&id)),
            Ok(Job::Stop) | Err(_) => return,
        }
    }
}

/// Writes the tables of one snapshot.
struct TreeWriter<'a> {
    engine: &'a Engine,
    arrival: Arc<Arrival>,
    /// The finished tables.
    tree: Tree,
    table: Option<TableWriter<FileWriter>>,
    /// The file that `maintenance` does not know yet.
    unfinished_file: Option<u64>,
    /// The open table takes this many more bytes. They count without compression, as a split holds them in memory.
    room_bytes: u64,
    last_key: Bytes,
}

impl<'a> TreeWriter<'a> {
    fn new(engine: &'a Engine, arrival: Arc<Arrival>) -> Self {
        let tree = Tree::default();
        Self { engine, arrival, tree, table: None, unfinished_file: None, room_bytes: 0, last_key: Bytes::new() }
    }

    /// Writes a part. Returns whether the snapshot can continue. Only a fault of the disk fails the whole store.
    fn try_write(&mut self, content: Bytes) -> bool {
        let result = self.engine.guard(|| {
            let reason = match self.write(content) {
                Err(StorageError::Full { .. }) => "the disk is full".into(),
                Err(StorageError::BadSnapshot { reason, .. }) => reason,
                other => return other.map(|()| true),
            };
            let group = self.arrival.state.group;
            tracing::warn!(%group, reason, "cannot store a snapshot; the state is unchanged; the sender starts over");
            Ok(false)
        });
        result.unwrap_or(false)
    }

    fn write(&mut self, mut content: Bytes) -> Result<(), StorageError> {
        let directory = self.engine.directory();
        if content == MARKER {
            return self.finish().map_err(|error| directory.io_error(error));
        }

        let state = self.arrival.state;
        let malformed = |reason| StorageError::BadSnapshot { group: state.group, reason };
        while !content.is_empty() {
            let item = Item::take(&mut content, state).map_err(|error| malformed(error.to_string()))?;
            self.add(item).map_err(|error| directory.io_error(error))?;
            if self.tree.runs().len() > RUNS_MAX {
                return Err(malformed("its keys are out of order".into()));
            }
        }

        let open_bytes = self.table.as_ref().map_or(0, |table| table.file().length());
        self.arrival.written_bytes.store(self.tree.bytes() + open_bytes, Ordering::Relaxed);
        Ok(())
    }

    fn add(&mut self, item: Item) -> io::Result<()> {
        match item {
            Item::Record(record) => {
                self.table_for(&record, record.bytes())?.add(record.lend())?;
                self.last_key = record.key;
            }
            Item::Block(block) => {
                self.table_for(&block.first(), block.bytes())?.add_block(&block)?;
                self.last_key = block.last().key;
            }
        }
        Ok(())
    }

    /// Returns the table for an item of this size that begins with the record `first`.
    fn table_for(&mut self, first: &Record, bytes: usize) -> io::Result<&mut TableWriter<FileWriter>> {
        // The kept slots have the lowest key of a state, so they always begin an item.
        if let Some(kept) = first.value.as_ref().and_then(|value| KeptSlots::from_record(&first.key, value)) {
            self.tree.kept = Some(kept);
        }
        if first.key <= self.last_key || self.room_bytes == 0 {
            self.finish_table()?;
        }

        let table = match self.table.take() {
            Some(table) => table,
            None => self.begin_table()?,
        };
        self.room_bytes = self.room_bytes.saturating_sub(bytes as u64);
        Ok(self.table.insert(table))
    }

    fn begin_table(&mut self) -> io::Result<TableWriter<FileWriter>> {
        let Engine { files, reserve, next_file, .. } = self.engine;
        let number = next_file.fetch_add(1, Ordering::Relaxed);
        self.unfinished_file = Some(number);
        self.room_bytes = step_bytes(reserve);
        let file = FileWriter::create(&files.path(number), number, reserve.clone(), Claim::Snapshot)?;
        Ok(TableWriter::new(file, Compression::Lz4, Space::State, None))
    }

    fn finish_table(&mut self) -> io::Result<()> {
        let Some(mut writer) = self.table.take() else { return Ok(()) };
        let Some(table) = writer.finish()? else { return Ok(()) };
        let (file, summary) = writer.into_file().finish()?;

        self.engine.written_bytes.fetch_add(summary.bytes, Ordering::Relaxed);
        self.engine.files.keep_open(table.file, file);
        self.engine.received_files.lock().push((table.file, summary));
        self.unfinished_file = None;
        self.tree.append(table);
        Ok(())
    }

    /// Makes all files durable, and passes the tree to the backend.
    fn finish(&mut self) -> io::Result<()> {
        self.finish_table()?;
        self.engine.directory().sync_tables()?;

        let mut tree = std::mem::take(&mut self.tree);
        if let Some(kept) = tree.kept {
            tree.replace_tables(|table| Some(table.without_orphaned_keys(&kept)));
        }
        *self.arrival.tree.lock() = Some(tree);
        Ok(())
    }
}

impl Drop for TreeWriter<'_> {
    fn drop(&mut self) {
        self.table = None;
        if let Some(number) = self.unfinished_file {
            self.engine.files.delete(number);
        }
    }
}
