//! Keeps a copy by watches that end at snapshots. It must equal a scan of each of these.

use super::load::{ROWS, Workload};
use crate::site::ms;
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_client::{ChangeKind, Error, Range, Snapshot, VersionedValue, Watch, WatchEvent, WriteOp};
use fulcrum_lab::checked_load::judge::Check;
use fulcrum_types::Change;
use futures::TryStreamExt;
use std::collections::BTreeMap;
use tokio::time::sleep;

/// So many callers keep transactions in flight, so that many cuts have committed intents.
const TRANSACTORS: usize = 3;

/// Changes from this ordinal on were resolved after the pause.
const FIRST_LATE_ORDINAL: u32 = 1 << 30;

type Rows = BTreeMap<Bytes, VersionedValue>;

pub async fn copy(workload: Workload, may_lose_writes: bool) -> Vec<Check> {
    let mut check = Check::new("the changes between two snapshots turn one into the other", 0, "snapshots");
    let copying = async {
        let mut last = None;
        while !workload.context.is_over() {
            let Ok((snapshot, rows)) = read(&workload).await else { continue };
            if let Some((earlier, copy)) = last.take() {
                match advance(&workload, &earlier, &snapshot, copy, &rows).await {
                    Err(error) if may_lose_writes && error.code() == "HISTORY_LOST" => {}
                    result => check.note(result.unwrap_or_else(|error| Err(error.to_string()))),
                }
            }
            workload.record(format_args!("copied {} rows", rows.len()));
            last = Some((snapshot, rows));
            sleep(ms(fastrand::u64(..600))).await;
        }
    };
    tokio::join!(copying, renew(&workload), task::join_all((0..TRANSACTORS).map(|_| transact(&workload))));
    vec![check]
}

/// Renews one key, and lets others expire.
async fn renew(workload: &Workload) {
    let keyspace = workload.client.keyspace(ROWS);
    let _ = keyspace.put("renewed", "v").expires_in(ms(700_000)).await;
    while !workload.context.is_over() {
        if let Ok(Some(found)) = keyspace.get("renewed").await.map(|read| read.value) {
            let _ = keyspace.batch_write([WriteOp::renew("renewed", found.version, ms(700_000))]).await;
        }
        let _ = keyspace.put(random_key(), "v").expires_in(ms(fastrand::u64(100..3_000))).await;
        sleep(ms(300)).await;
    }
}

/// Most deletes find no value, so their resolves change nothing.
async fn transact(workload: &Workload) {
    while !workload.context.is_over() {
        let transaction = workload.client.transaction(async |t| {
            t.put(ROWS, random_key(), "v");
            t.put(ROWS, random_key(), "v");
            t.delete(ROWS, random_key());
            Ok::<_, Error>(())
        });
        let _ = transaction.await;
        sleep(ms(fastrand::u64(50..250))).await;
    }
}

fn random_key() -> String {
    format!("copied/{}", fastrand::u8(..))
}

async fn read(workload: &Workload) -> Result<(Snapshot, Rows), Error> {
    sleep(ms(50)).await;
    let snapshot = workload.client.snapshot_with_history([ROWS]).await?;
    let rows =
        snapshot.keyspace(ROWS).scan(Range::all()).rows().map_ok(|row| (row.key, row.value)).try_collect().await?;
    snapshot.end().await;
    Ok((snapshot, rows))
}

/// Applies the changes to the rows of the earlier snapshot. The inner error is a violation.
async fn advance(
    workload: &Workload,
    earlier: &Snapshot,
    later: &Snapshot,
    mut copy: Rows,
    expected: &Rows,
) -> Result<Result<(), String>, Error> {
    let watch = workload.client.keyspace(ROWS).watch().after(earlier).until(later).with_renewals();
    for Change { key, kind, .. } in changes_of(watch).await? {
        match kind {
            ChangeKind::Put(put) if copy.get(&key).is_some_and(|old| old.version >= put.version) => {
                return Ok(Err(format!("{key:?} repeats {put:?}")));
            }
            ChangeKind::Put(put) => drop(copy.insert(key, put)),
            ChangeKind::Delete { .. } | ChangeKind::Expire { .. } => drop(copy.remove(&key)),
            ChangeKind::Renew { expires_at_ms, .. } => {
                copy.entry(key).and_modify(|value| value.expires_at_ms = expires_at_ms);
            }
        }
    }

    // A snapshot hides an expired value before its group reports the expiry. After a failover, a short time to live
    // ends by a clock that lags, so a scan shows an earlier expiry than the watch.
    let now_ms = workload.client.time_ms().await?;
    let agrees = |key: &&Bytes| match (copy.get(*key), expected.get(*key)) {
        (Some(own), Some(other)) => {
            (&own.value, own.version) == (&other.value, other.version) && own.expires_at_ms >= other.expires_at_ms
        }
        (Some(own), None) => (1..=now_ms).contains(&own.expires_at_ms),
        (None, _) => false,
    };
    let wrong = copy.keys().chain(expected.keys()).find(|key| !agrees(key));
    Ok(wrong.map_or(Ok(()), |key| Err(format!("{key:?} is {:?}, not {:?}", copy.get(key), expected.get(key)))))
}

/// Reads a watch to its end, and resumes it from its token after some changes. The last token must give no more.
async fn changes_of(watch: Watch) -> Result<Vec<Change>, Error> {
    let mut changes = Vec::new();
    let mut events = watch.clone().events();
    for _ in 0..2 {
        while let Some(event) = events.try_next().await? {
            let WatchEvent::Change { change, .. } = event else { continue };
            assert_ne!(changes.last(), Some(&change), "the watch repeats a change");
            if change.ordinal >= FIRST_LATE_ORDINAL || fastrand::u8(..40) == 0 {
                events = watch.clone().from(events.token().unwrap()).events();
            }
            changes.push(change);
        }
        events = watch.clone().from(events.token().unwrap()).events();
    }
    Ok(changes)
}
