//! Appends to feeds, alone, in batches and in transactions. No reader may find a new key before one that it has seen.

use super::load::{RECOVERY, ROWS, Workload, client_in};
use crate::site::{Zone, ms};
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_client::{Client, Error, Level, Mode, Range, Scan};
use fulcrum_lab::checked_load::judge::Check;
use futures::TryStreamExt;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use tokio::time::{sleep, timeout};

/// The value of the row that ends the follower.
const LAST: &str = "last";

/// Keys with their values.
type Rows = Vec<(Bytes, Bytes)>;

#[derive(Clone, Copy, Debug)]
enum Reader {
    Default,
    Eventual,
    Snapshot,
}

struct Feed {
    workload: Workload,
    mode: Mode,
    prefix: String,
    acknowledged: Mutex<Rows>,
    order: Mutex<Check>,
    gets: Mutex<Check>,
}

pub async fn append_and_read(workload: Workload, mode: Mode) -> Vec<Check> {
    // A split moves only some partition keys, so the seeds use different ones.
    let prefix = format!("feed/{{{}}}/", fastrand::u8(..));
    let order = Check::new("an append gets a key above all that were acknowledged before it", 0, "appends");
    let gets = Mutex::new(Check::new("a linearizable get finds an acknowledged append", 0, "gets"));
    let feed = Feed { workload, mode, prefix, acknowledged: Mutex::default(), order: Mutex::new(order), gets };

    let write = async {
        task::join_all(Zone::ALL.map(|zone| feed.write(zone))).await;
        feed.workload.client.keyspace(ROWS).append(&feed.prefix, LAST).await.unwrap();
    };
    let read = task::join_all([Reader::Default, Reader::Eventual, Reader::Snapshot].map(|reader| feed.read(reader)));
    let ((), seen, followed) = tokio::join!(write, read, feed.follow());
    let all = rows_of(feed.workload.client.keyspace(ROWS).scan(Range::prefix(&feed.prefix))).await.unwrap();

    let mut gaps = Check::new("no reader of a feed finds a new key before one that it has seen", 0, "rows");
    for rows in seen.iter().chain([&followed]) {
        for (position, row) in rows.iter().enumerate() {
            gaps.note(expect(all.get(position) == Some(row), format!("{row:?} in place of {:?}", all.get(position))));
        }
    }
    gaps.note(expect(followed.len() == all.len(), format!("the follower has ended after {:?}", followed.last())));

    let mut once = Check::new("an append is stored once, under the key that it has returned", 0, "appends");
    let values = BTreeSet::from_iter(all.iter().map(|(_, value)| value));
    once.note(expect(values.len() == all.len(), format!("a value occurs twice in {all:?}")));
    for row in feed.acknowledged.into_inner() {
        once.note(expect(all.contains(&row), format!("{row:?} is missing")));
    }
    vec![gaps, once, feed.order.into_inner(), feed.gets.into_inner()]
}

impl Feed {
    async fn write(&self, zone: Zone) {
        let client = client_in(zone);
        for round in (0..).take_while(|_| !self.workload.context.is_over()) {
            let values = [0, 1].map(|number| Bytes::from(format!("{zone:?} {round} {number}")));
            let earlier = self.acknowledged.lock().iter().map(|(key, _)| key.clone()).max();
            let result = self.append(&client, &values).await;
            self.workload.record(format_args!("appended {:?}", result.as_ref().map_err(Error::code)));

            if let Ok(keys) = result {
                let has_grown = keys.first() > earlier.as_ref() && keys.is_sorted();
                self.order.lock().note(expect(has_grown, format!("{keys:?} follow {earlier:?}")));
                self.acknowledged.lock().extend(keys.iter().cloned().zip(values));
                self.get(&client, &keys[0]).await;
            }
            sleep(ms(fastrand::u64(100..900))).await;
        }
    }

    /// A backup with a read lease can serve this get before it has applied the append.
    async fn get(&self, client: &Client, key: &Bytes) {
        if self.mode.is_strict()
            && let Ok(got) = client.keyspace(ROWS).get(key).await
        {
            self.gets.lock().note(expect(got.value.is_some(), format!("{key:?} has no value")));
        }
    }

    /// Appends the first value or both, and returns their keys.
    async fn append(&self, client: &Client, values: &[Bytes; 2]) -> Result<Vec<Bytes>, Error> {
        let keyspace = client.keyspace(ROWS);
        let kind = fastrand::u8(..if self.mode.is_strict() { 5 } else { 2 });
        match kind {
            0 => return Ok(vec![keyspace.append(&self.prefix, &values[0]).await?.key]),
            1 => return keyspace.append_many(&self.prefix, values, None).await,
            _ => {}
        }

        let transaction = client.transaction(async |t| {
            // The commit of such a read locks the end of the feed.
            if kind == 2 {
                t.scan(ROWS, Range::prefix(&self.prefix)).reverse().limit(1).await?;
            }
            t.put(ROWS, format!("posted/{}", fastrand::u8(..)), "v");
            values.iter().for_each(|value| t.append(ROWS, &self.prefix, value));
            Ok::<_, Error>(())
        });
        Ok(transaction.await?.appended_keys)
    }

    /// Scans again and again after the last key that it has seen.
    async fn read(&self, reader: Reader) -> Rows {
        let mut seen = Rows::new();
        while !self.workload.context.is_over() {
            let last = seen.last().map(|(key, _)| key.clone()).unwrap_or_default();
            seen.extend(self.scan_after(reader, last).await.unwrap_or_default());
            sleep(ms(if matches!(reader, Reader::Eventual) { 80 } else { 700 })).await;
        }
        self.workload.record(format_args!("{reader:?} has read {} rows", seen.len()));
        seen
    }

    async fn scan_after(&self, reader: Reader, last: Bytes) -> Result<Rows, Error> {
        let client = &self.workload.client;
        let range = Range::prefix(&self.prefix);
        match reader {
            Reader::Default => rows_of(client.keyspace(ROWS).scan(range).after_key(last)).await,
            Reader::Eventual => rows_of(client.keyspace(ROWS).at(Level::Eventual).scan(range).after_key(last)).await,
            Reader::Snapshot => {
                let snapshot = client.snapshot([ROWS]).await?;
                let rows = rows_of(snapshot.keyspace(ROWS).scan(range).after_key(last)).await;
                snapshot.end().await;
                rows
            }
        }
    }

    /// Follows the feed to its last row, and sometimes begins again after the last key.
    async fn follow(&self) -> Rows {
        let keyspace = self.workload.client.keyspace(ROWS);
        let mut followed = Rows::new();
        let mut rows = keyspace.follow(&self.prefix, "");
        while let Ok(Ok(Some(row))) = timeout(3 * RECOVERY, rows.try_next()).await {
            followed.push((row.key.clone(), row.value.value.clone()));
            if row.value.value == LAST {
                break;
            }
            if fastrand::u8(..10) == 0 {
                rows = keyspace.follow(&self.prefix, row.key);
            }
        }
        followed
    }
}

async fn rows_of(scan: Scan) -> Result<Rows, Error> {
    scan.rows().map_ok(|row| (row.key, row.value.value)).try_collect().await
}

fn expect(holds: bool, violation: String) -> Result<(), String> {
    holds.then_some(()).ok_or(violation)
}
