//! Runs a YCSB mix against any [`Store`].
//!
//! All callers share one [`Workload`]. Each [`MixCaller`] selects an operation and a record, and leaves the request to
//! its store.

use super::{Caller, KeyChooser, KeyDistribution, Mix, WorkloadOperation, random_text};
use bytes::Bytes;
use fastrand::Rng;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Pause after a failed operation. It keeps callers from flooding a cluster that rejects requests.
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(5);
/// Maximum number of rows per scan, as in YCSB.
const SCAN_ROWS: u64 = 100;

/// One caller's connection to a system. [`key_name`](super::key_name) returns the key of a record.
pub trait Store {
    /// Reads a record.
    fn read(&mut self, record: u64) -> impl Future<Output = Result<(), StoreError>>;

    /// Creates or replaces a record.
    fn write(&mut self, record: u64, value: Bytes) -> impl Future<Output = Result<(), StoreError>>;

    /// Reads a record, and then replaces it.
    fn read_modify_write(&mut self, record: u64, value: Bytes) -> impl Future<Output = Result<(), StoreError>>;

    /// Reads up to `rows` records in key order, starting at `record`.
    fn scan(&mut self, record: u64, rows: u64) -> impl Future<Output = Result<(), StoreError>>;
}

/// The failure of an operation.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The load counts the error by its code, and continues.
    #[error(transparent)]
    Counted(#[from] fulcrum_client::Error),
    /// The error invalidates the measurement.
    #[error(transparent)]
    Fatal(#[from] anyhow::Error),
}

/// The outcome of one call of a [`MixCaller`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OperationOutcome {
    /// The selected operation.
    pub operation: WorkloadOperation,
    /// The error code, if the operation has failed.
    pub error: Option<&'static str>,
}

/// The parameters of a [`Workload`].
#[derive(Clone, Copy, Debug)]
pub struct WorkloadOptions {
    /// The shares of the operations.
    pub mix: Mix,
    /// The distribution of the records.
    pub distribution: KeyDistribution,
    /// Number of records from which the callers select at first.
    pub records: u64,
    /// Size of a written value.
    pub value_bytes: usize,
}

/// The state that all callers of a mix share.
pub struct Workload {
    options: WorkloadOptions,
    /// Each caller copies this chooser, because creating one takes time for each record.
    chooser: KeyChooser,
    next_insert: AtomicU64,
    /// The callers select records below this number. The inserts of a few of them can still be in flight.
    selectable: AtomicU64,
}

impl Workload {
    /// Creates the state for a new measurement.
    #[must_use]
    pub fn new(options: WorkloadOptions) -> Arc<Self> {
        Arc::new(Self {
            options,
            chooser: KeyChooser::new(options.distribution, options.records),
            next_insert: options.records.into(),
            selectable: options.records.into(),
        })
    }

    /// Creates a caller that sends its requests to `store`.
    pub fn caller<S: Store>(self: &Arc<Self>, store: S) -> MixCaller<S> {
        MixCaller { workload: self.clone(), chooser: self.chooser.clone(), store }
    }
}

/// A caller that runs the operations of a [`Workload`].
pub struct MixCaller<S> {
    workload: Arc<Workload>,
    chooser: KeyChooser,
    store: S,
}

impl<S: Store> MixCaller<S> {
    /// Returns the store, which may have measurements of its own.
    pub fn into_store(self) -> S {
        self.store
    }

    async fn run(&mut self, operation: WorkloadOperation, rng: &mut Rng) -> Result<(), StoreError> {
        self.chooser.grow(self.workload.selectable.load(Ordering::Relaxed));
        let record = self.chooser.choose(rng);
        let size = self.workload.options.value_bytes;

        match operation {
            WorkloadOperation::Read => self.store.read(record).await,
            WorkloadOperation::Update => self.store.write(record, random_text(rng, size)).await,
            WorkloadOperation::Insert => self.insert(random_text(rng, size)).await,
            WorkloadOperation::Scan => self.store.scan(record, rng.u64(1..=SCAN_ROWS)).await,
            WorkloadOperation::ReadModifyWrite => self.store.read_modify_write(record, random_text(rng, size)).await,
        }
    }

    async fn insert(&mut self, value: Bytes) -> Result<(), StoreError> {
        let record = self.workload.next_insert.fetch_add(1, Ordering::Relaxed);
        self.store.write(record, value).await?;

        // A growing Zipfian distribution would select other popular keys after every insert.
        if self.workload.options.distribution != KeyDistribution::Zipfian {
            self.workload.selectable.fetch_max(record + 1, Ordering::Relaxed);
        }
        Ok(())
    }
}

impl<S: Store> Caller<OperationOutcome> for MixCaller<S> {
    async fn call(&mut self, rng: &mut Rng) -> anyhow::Result<OperationOutcome> {
        let operation = self.workload.options.mix.draw(rng);
        match self.run(operation, rng).await {
            Ok(()) => Ok(OperationOutcome { operation, error: None }),
            Err(StoreError::Counted(error)) => {
                tokio::time::sleep(PAUSE_AFTER_ERROR).await;
                Ok(OperationOutcome { operation, error: Some(error.code()) })
            }
            Err(StoreError::Fatal(error)) => Err(error),
        }
    }
}
