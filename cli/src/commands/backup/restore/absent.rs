//! Writes keys that a read has found absent, and keeps what clients have written since that read. The loader reads a
//! leaderless key once more, and skips it if it exists by then.
//!
//! | keyspace | write | a concurrent write |
//! | --- | --- | --- |
//! | ordered | a put with the condition `absent` | stays alone |
//! | `siblings` | a put without a context | stays as a sibling |
//! | `counter` | an increment by the saved value | adds to it |
//! | `last_writer_wins` | a put | can be replaced, so the user must confirm the restore |

use crate::loader::{LoadOptions, LoadResult, LoadedValues, NumberedRecord, OnDifference, Overwrite, write_batch};
use crate::outage::OUTAGE;
use fulcrum_client::{Keyspace, KeyspaceOptions};

/// Each item of `keys` has the records of one key.
pub(super) async fn write(keyspace: &Keyspace, options: &KeyspaceOptions, keys: &[&[NumberedRecord]]) -> LoadResult {
    let values = LoadedValues::of(options);
    let overwrite = Overwrite::nothing(options, OnDifference::Keep);
    let options = LoadOptions { parallel: 1, values, overwrite, keep_going: false, retry_for: OUTAGE };
    write_batch(keyspace, keys.concat(), options).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::KeyValueRecord;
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
            ("siblings", leaderless.clone(), &["40", "41"], &["2"]),
            ("counter", KeyspaceOptions { conflicts: Conflicts::Counter, ..leaderless }, &["40"], &["2"]),
        ];
        for (name, options, saved, expected) in cases {
            let spec = KeyspaceSpec::from(fulcrum_client::v1::KeyspaceSpec::from(&options));
            client.admin().create_keyspace(name, KeyspaceSpec { groups: Some(1), ..spec }).await.unwrap();
            let keyspace = client.keyspace(name).within(OUTAGE);
            let record =
                |value: &str| KeyValueRecord { key: "key".into(), value: value.to_owned().into(), expires_at_ms: 0 };
            let live = [NumberedRecord { line: 1, record: record("2") }];
            assert_eq!(write(&keyspace, &options, &[&live]).await.written, 1);

            let records = Vec::from_iter(saved.iter().map(|value| NumberedRecord { line: 1, record: record(value) }));
            assert!(write(&keyspace, &options, &[&records]).await.refused.is_empty());
            let found = keyspace.get("key").siblings().await.unwrap().values;
            let mut found = Vec::from_iter(found.into_iter().map(|sibling| sibling.value));
            found.sort();
            assert_eq!(found, expected, "{name}");

            // Both reads leave before either write, so each of the two finds its key absent.
            let records = ["1", "2"].map(|value| {
                [NumberedRecord { line: 1, record: KeyValueRecord { key: "race".into(), ..record(value) } }]
            });
            let keys = records.each_ref().map(|records| [&records[..]]);
            let (one, two) = tokio::join!(write(&keyspace, &options, &keys[0]), write(&keyspace, &options, &keys[1]));
            let found = keyspace.get("race").siblings().await.unwrap().values;
            let numbers = found.iter().map(|sibling| str::from_utf8(&sibling.value).unwrap().parse::<u64>().unwrap());
            assert_eq!(numbers.sum::<u64>(), one.written + 2 * two.written, "{name}");
        }
    }
}
