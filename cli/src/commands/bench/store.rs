//! Sends the operations of the benchmark to a keyspace, with the read options of the command line.
//!
//! In a leaderless keyspace, each put carries a context. It replaces the siblings that earlier puts have left.

use crate::args::ReadArgs;
use crate::context::{at_levels, scan_at_levels};
use bytes::Bytes;
use fulcrum_client::{Error, Keyspace, Pipeline, Range, Receipt, SiblingsResult, Write, WriteResult};
use fulcrum_lab::ycsb::{Histogram, Store, StoreError, key_name};
use futures::TryStreamExt;

/// What the responses have shown about consistency.
#[derive(Default)]
pub(super) struct ConsistencyStats {
    /// Staleness bounds from the receipts of reads.
    pub(super) staleness: Histogram,
    pub(super) reads_without_bound: u64,
    /// Number of read-modify-writes that failed or left siblings, because the key had changed in between.
    pub(super) conflicts: u64,
}

impl ConsistencyStats {
    pub(super) fn merge(&mut self, other: &Self) {
        self.staleness.merge(&other.staleness);
        self.reads_without_bound += other.reads_without_bound;
        self.conflicts += other.conflicts;
    }

    fn record_read(&mut self, receipt: &Receipt) {
        match receipt.staleness {
            Some(bound) => self.staleness.record(bound),
            None => self.reads_without_bound += 1,
        }
    }
}

/// The connection of one caller. The callers of a pipelined client share their pipeline.
pub(super) struct KeyspaceStore {
    keyspace: Keyspace,
    pipeline: Option<Pipeline>,
    read_options: ReadArgs,
    stats: ConsistencyStats,
}

impl KeyspaceStore {
    pub(super) fn new(keyspace: Keyspace, pipeline: Option<Pipeline>, read_options: ReadArgs) -> Self {
        Self { keyspace, pipeline, read_options, stats: ConsistencyStats::default() }
    }

    pub(super) fn stats(&self) -> &ConsistencyStats {
        &self.stats
    }

    async fn get(&mut self, key: Bytes) -> Result<SiblingsResult, Error> {
        let get = at_levels(self.keyspace.get(key), &self.read_options).siblings();
        let response = match &self.pipeline {
            Some(pipeline) => get.submit(pipeline).await?.await?,
            None => get.send().await?,
        };
        self.stats.record_read(&response.receipt);
        Ok(response)
    }

    async fn send(&self, write: Write<'_>) -> Result<WriteResult, Error> {
        match &self.pipeline {
            Some(pipeline) => write.submit(pipeline).await?.await,
            None => write.send().await,
        }
    }
}

impl Store for KeyspaceStore {
    async fn read(&mut self, record: u64) -> Result<(), StoreError> {
        self.get(key_name(record)).await?;
        Ok(())
    }

    async fn write(&mut self, record: u64, value: Bytes) -> Result<(), StoreError> {
        self.send(self.keyspace.put(key_name(record), value)).await?;
        Ok(())
    }

    /// Writes only if the key is unchanged. A conflict counts as a successful operation, and also separately.
    async fn read_modify_write(&mut self, record: u64, value: Bytes) -> Result<(), StoreError> {
        let key = key_name(record);
        let current = self.get(key.clone()).await?;
        let written = self.send(self.keyspace.put(key, value).replacing(&current).into()).await?;

        if !written.applied() || written.siblings() > Some(1) {
            self.stats.conflicts += 1;
        }
        Ok(())
    }

    async fn scan(&mut self, record: u64, rows: u64) -> Result<(), StoreError> {
        let scan = self.keyspace.scan(Range::from(key_name(record))).limit(rows);
        let mut pages = std::pin::pin!(scan_at_levels(scan, &self.read_options).pages());
        while let Some(page) = pages.try_next().await? {
            for receipt in &page.receipts {
                self.stats.record_read(receipt);
            }
        }
        Ok(())
    }
}
