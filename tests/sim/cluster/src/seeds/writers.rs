//! Pipelines and batches of writes, and the watches, scans and snapshots that must show them.

use super::load::{RECOVERY, ROWS, Workload};
use crate::site::ms;
use fulcrum_api::task;
use fulcrum_client::{Error, Keyspace, Level, Range, Session, WatchEvent, WatchEvents, WriteOp, WriteOutcome};
use fulcrum_lab::checked_load::judge::Check;
use fulcrum_test_load::ledger::{Ledger, WriteKind};
use fulcrum_test_support::eventually;
use futures::TryStreamExt;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

const KEYS: usize = 12;
const WRITES_PER_ROUND: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Style {
    Pipeline,
    Batch,
    /// Concurrent calls, which share the client's stream.
    Calls,
}

/// The owner of the keys with one prefix.
struct Writer<'a> {
    workload: &'a Workload,
    keyspace: Keyspace,
    prefix: String,
    style: Style,
    ledger: Mutex<Ledger>,
}

/// Runs one writer of each style. Their watches share the subscriptions of one router.
pub async fn write_and_watch(workload: Workload) -> Vec<Check> {
    let writers = [Style::Pipeline, Style::Batch, Style::Calls].map(|style| {
        let prefix = format!("{style:?}/");
        let keyspace = workload.client.keyspace(ROWS).in_session(&Session::new()).at(Level::Session);
        Writer { workload: &workload, keyspace, style, ledger: Mutex::new(Ledger::new(&prefix, KEYS, None)), prefix }
    });
    task::join_all(writers.map(Writer::run)).await.concat()
}

impl Writer<'_> {
    async fn run(self) -> Vec<Check> {
        let mut events = self.keyspace.watch().prefix(&self.prefix).events();
        events.try_next().await.unwrap();
        tokio::select! {
            () = self.watch(events) => {}
            () = self.write() => {}
        }

        let mut ledger = self.ledger.lock();
        ledger.end_watch();
        let checks = ledger.checks().clone();
        vec![checks.writes, checks.reads, checks.changes]
    }

    /// Checks the changes forever. Sometimes closes the watch, and resumes behind the others.
    async fn watch(&self, mut events: WatchEvents) {
        loop {
            let Some(WatchEvent::Change { change, .. }) = events.try_next().await.unwrap() else { continue };
            self.workload.record(format_args!("change of {:?} at {:?}", change.key, change.position));
            self.ledger.lock().check_change(&change);
            if fastrand::u32(..25) == 0 {
                events = self.keyspace.watch().prefix(&self.prefix).from(events.token().unwrap()).events();
                sleep(ms(fastrand::u64(..800))).await;
            }
        }
    }

    async fn write(&self) {
        while !self.workload.context.is_over() {
            self.write_round().await;
            // A fault can fail these reads.
            let _ = self.read_back().await;
            sleep(ms(fastrand::u64(200..700))).await;
        }

        let scan = self.keyspace.scan(Range::prefix(&self.prefix));
        let rows: Vec<_> = eventually!("the final scan succeeds", scan.clone().rows().try_collect().await.ok());
        rows.iter().for_each(|row| self.ledger.lock().check_row(&row.key, &row.value));
        self.ledger.lock().end_scan();

        // The ledger reports what the watch still lacks at the time limit.
        let _ = timeout(RECOVERY, async { eventually!("the watch ends", !self.ledger.lock().is_watch_behind()) }).await;
    }

    /// A key whose write has failed gets no further writes.
    async fn write_round(&self) {
        let begin = |number| {
            let kind = if fastrand::bool() { WriteKind::Put } else { WriteKind::PutIfVersion };
            Some((number, self.ledger.lock().begin_write(number, kind)?))
        };
        let chosen = fastrand::choose_multiple(0..KEYS, WRITES_PER_ROUND);
        let (numbers, ops): (Vec<_>, Vec<_>) = chosen.into_iter().filter_map(begin).unzip();

        let outcomes = self.send(ops).await;
        self.workload.record(format_args!("{:?} of {numbers:?}: {outcomes:?}", self.style));
        for (number, outcome) in numbers.into_iter().zip(outcomes) {
            if let Some(outcome) = outcome {
                self.ledger.lock().end_write(number, &outcome);
            }
        }
    }

    async fn send(&self, ops: Vec<WriteOp>) -> Vec<Option<WriteOutcome>> {
        if self.style == Style::Batch {
            let batch = self.keyspace.batch_write(ops).outcomes().await;
            return batch.into_iter().flat_map(|batch| batch.items).map(Result::ok).collect();
        }

        let pipeline = &self.workload.client.pipeline();
        let send = |op: WriteOp| async move {
            let put = self.keyspace.put(&op.key, op.mutation.value()?).only_if(op.condition);
            let written = if self.style == Style::Calls { put.await } else { put.submit(pipeline).await.ok()?.await };
            Some(written.ok()?.0.outcome)
        };
        task::join_all(ops.into_iter().map(send)).await
    }

    /// Reads some keys concurrently in the session, or from a new snapshot.
    async fn read_back(&self) -> Result<(), Error> {
        let numbers = fastrand::choose_multiple(0..KEYS, WRITES_PER_ROUND);
        let keys = Vec::from_iter(numbers.iter().map(|number| self.ledger.lock().key(*number)));
        let reads = if fastrand::u32(..12) == 0 {
            let snapshot = &self.workload.client.snapshot([ROWS]).await?.keyspace(ROWS);
            task::join_all(keys.into_iter().map(|key| async { snapshot.get(key).await })).await
        } else {
            task::join_all(keys.into_iter().map(|key| self.keyspace.get(key).send())).await
        };

        for (number, read) in numbers.into_iter().zip(reads) {
            self.ledger.lock().check_read(number, read?.value.as_ref());
        }
        Ok(())
    }
}

/// Writes new keys through a pipeline. A lost write leaves no row, and one that is applied twice leaves two.
pub async fn insert_without_leader(workload: Workload) -> Vec<Check> {
    let keyspace = &workload.client.keyspace(ROWS).in_session(&Session::new()).at(Level::Session);
    let pipeline = &workload.client.pipeline();
    let insert = |key: String| async move {
        keyspace.put(&key, "1").blind().submit(pipeline).await.ok()?.await.ok()?;
        Some(key)
    };

    let mut acknowledged = Vec::new();
    for round in (0..).take_while(|_| !workload.context.is_over()) {
        let keys = task::join_all((0..WRITES_PER_ROUND).map(|number| insert(format!("new/{round}/{number}")))).await;
        keys.iter().for_each(|key| workload.record(format_args!("inserted {key:?}")));
        acknowledged.extend(keys.into_iter().flatten());
        sleep(ms(300)).await;
    }

    let scan = keyspace.scan(Range::prefix("new/"));
    let rows: Vec<_> = eventually!("the final scan succeeds", scan.clone().rows().try_collect().await.ok());
    let mut check = Check::new("leaderless: each pipelined write leaves one value", 0, "writes");
    for key in acknowledged {
        let values = rows.iter().filter(|row| row.key == key).count();
        check.note((values == 1).then_some(()).ok_or(format!("{key} has {values} values")));
    }
    vec![check]
}
