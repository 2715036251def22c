//! Writes keys that a read has found absent, and keeps what clients have written since that read.
//!
//! | keyspace | write | a concurrent write |
//! | --- | --- | --- |
//! | ordered | a put with the condition `absent` | stays alone |
//! | `siblings` | a put without a context | stays as a sibling |
//! | `counter` | an increment by the saved value | adds to it |
//! | `last_writer_wins` | a put | can be replaced, so the user must confirm the restore |

use crate::backup::KeyValueRecord;
use crate::loader::{LoadOptions, LoadResult, LoadedValues, NumberedRecord, Overwrite, write_batch};
use crate::outage::{OUTAGE, RETRY_PAUSE, RetryTimer, is_temporary};
use fulcrum_client::{Error, Keyspace, KeyspaceOptions, RequestError};
use fulcrum_types::{Mutation, Version, WriteOp, WriteOutcome};

/// Each item of `keys` has the records of one key.
pub(super) async fn write(
    keyspace: &Keyspace,
    options: &KeyspaceOptions,
    keys: &[&[NumberedRecord]],
) -> Result<LoadResult, Error> {
    let values = LoadedValues::of(options);
    if options.mode.is_ordered() {
        let options =
            LoadOptions { parallel: 1, values, overwrite: Overwrite::Nothing, keep_going: false, retry_for: OUTAGE };
        return Ok(write_batch(keyspace, keys.concat(), options).await);
    }

    // The siblings of a key need separate requests, because a group stores one sibling per idempotency key.
    let mut result = LoadResult::default();
    for sibling in 0..keys.iter().map(|records| records.len()).max().unwrap_or(0) {
        let records = keys.iter().filter_map(|records| records.get(sibling));
        let writes = records.map(|numbered| write_of(&numbered.record, values)).collect::<Result<Vec<_>, _>>()?;
        result.written += writes.len() as u64;
        send_blind(keyspace, writes).await?;
    }
    Ok(result)
}

fn write_of(record: &KeyValueRecord, values: LoadedValues) -> Result<WriteOp, Error> {
    let value = record.value.clone();
    let mutation = match (values, record.expires_at_ms) {
        (LoadedValues::Counters, _) => {
            Mutation::increment(String::from_utf8_lossy(&value).parse().map_err(|_| invalid_counter())?)
        }
        (_, 0) => Mutation::Put { value, ttl: None },
        (_, expires_at_ms) => Mutation::PutUntil { value, expires_at_ms },
    };
    Ok(WriteOp::new(record.key.clone(), mutation))
}

fn invalid_counter() -> Error {
    Error::Request(RequestError::Invalid { reason: "a counter would be no 64-bit integer; it was not written".into() })
}

/// Repeats only the writes that were not applied. Any other one could take effect twice.
async fn send_blind(keyspace: &Keyspace, mut writes: Vec<WriteOp>) -> Result<(), Error> {
    let timer = RetryTimer::start(OUTAGE);
    loop {
        let outcomes = match keyspace.batch_write(writes.clone()).blind().await {
            Ok(written) => Vec::from_iter(written.items.into_iter().map(|item| item.map_err(Error::Request))),
            Err(error) => vec![Err(error); writes.len()],
        };
        for (write, outcome) in std::mem::take(&mut writes).into_iter().zip(outcomes) {
            match outcome {
                Ok(WriteOutcome::NotIncremented { .. }) => return Err(invalid_counter()),
                Ok(_) => {}
                // This context lifts the limit, but needs the right `admin`.
                Err(Error::Request(RequestError::TooManySiblings)) if !write.is_restore() => {
                    writes.push(write.with_context(WriteOp::restore_context(Version(0))));
                }
                Err(error) if is_temporary(&error) && error.nothing_applied() && timer.has_time_left() => {
                    writes.push(write);
                }
                Err(error) => return Err(error),
            }
        }
        if writes.is_empty() {
            return Ok(());
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_client::{Client, Config, KeyspaceSpec};
    use fulcrum_lab::local_cluster::{LocalCluster, LocalClusterOptions};
    use fulcrum_types::{Conflicts, Mode};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_write_between_the_read_and_the_restore_of_its_key_stays() {
        let cluster = LocalCluster::start(LocalClusterOptions { nodes: 1, ..Default::default() }).await.unwrap();
        let client = Client::connect(Config::new(cluster.router_address().to_string())).await.unwrap();
        let leaderless = KeyspaceOptions::of(Mode::Leaderless, 1);
        let cases: [(&str, KeyspaceOptions, &[&str], &[&str]); 3] = [
            ("ordered", KeyspaceOptions::of(Mode::Sync, 1), &["40"], &["2"]),
            ("siblings", leaderless.clone(), &["40", "41"], &["2", "40", "41"]),
            ("counter", KeyspaceOptions { conflicts: Conflicts::Counter, ..leaderless }, &["40"], &["42"]),
        ];
        for (name, options, saved, expected) in cases {
            let spec = KeyspaceSpec::from(fulcrum_client::v1::KeyspaceSpec::from(&options));
            client.admin().create_keyspace(name, KeyspaceSpec { groups: Some(1), ..spec }).await.unwrap();
            let keyspace = client.keyspace(name).within(OUTAGE);
            let record =
                |value: &str| KeyValueRecord { key: "key".into(), value: value.to_owned().into(), expires_at_ms: 0 };
            let live = write_of(&record("2"), LoadedValues::of(&options)).unwrap();
            send_blind(&keyspace, vec![live]).await.unwrap();

            let records = Vec::from_iter(saved.iter().map(|value| NumberedRecord { line: 1, record: record(value) }));
            assert!(write(&keyspace, &options, &[&records]).await.unwrap().refused.is_empty());
            let found = keyspace.get("key").siblings().await.unwrap().values;
            let mut found = Vec::from_iter(found.into_iter().map(|sibling| sibling.value));
            found.sort();
            assert_eq!(found, expected, "{name}");
        }
    }
}
