//! The quota of a keyspace, in all modes.

use crate::in_process::support::{connect, create, start};
use fulcrum_api::task;
use fulcrum_client::{Client, Error, Keyspace, KeyspaceSpec, Mode, Range, RequestError, WriteOp};
use fulcrum_test_support::eventually;
use fulcrum_types::WriteOutcome;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const VALUE_BYTES: usize = 1_000;
const QUOTA: u64 = 20 * VALUE_BYTES as u64;
const PAUSE: Duration = Duration::from_millis(100);

async fn create_tenant(client: &Client, mode: Mode, groups: u32) -> Keyspace {
    create(client, "tenant", mode, groups).await;
    let quota = KeyspaceSpec { max_bytes: Some(QUOTA), ..KeyspaceSpec::default() };
    client.admin().alter_keyspace("tenant", quota).await.unwrap();
    client.keyspace("tenant")
}

async fn put(tenant: &Keyspace, mode: Mode, key: String, bytes: usize) -> Result<(), Error> {
    let put = tenant.put(key, vec![1; bytes]);
    if mode.is_ordered() { put.await.map(drop) } else { put.blind().await.map(drop) }
}

/// Writes to one slot until the quota stops it. Returns the keys.
async fn fill(tenant: &Keyspace, mode: Mode) -> Vec<String> {
    let mut keys = Vec::new();
    loop {
        let key = format!("{{skewed}}{}", keys.len());
        if let Err(error) = put(tenant, mode, key.clone(), VALUE_BYTES).await {
            let Error::Request(RequestError::QuotaExceeded { used_bytes, max_bytes: QUOTA, .. }) = error else {
                panic!("{error}")
            };
            assert!(used_bytes > QUOTA && keys.len() >= 20, "{used_bytes} bytes in {} keys", keys.len());
            return keys;
        }
        keys.push(key);
        assert!(keys.len() <= 20 + 50, "the overshoot exceeds 5 s of writes");
        sleep(PAUSE).await;
    }
}

async fn stops_and_resumes_without_the_metadata_store(mode: Mode) {
    let cluster = start(4).await;
    let client = connect(&cluster).await;
    let tenant = create_tenant(&client, mode, 4).await;
    create(&client, "other", "sync", 1).await;
    tenant.scan(Range::all()).count().await.unwrap();
    client.keyspace("other").put("key", "1").await.unwrap();
    cluster.stop_metadata();

    let keys = fill(&tenant, mode).await;
    sleep(Duration::from_secs(2)).await;
    for number in 0..12 {
        assert_eq!(put(&tenant, mode, number.to_string(), 1).await.unwrap_err().code(), "QUOTA_EXCEEDED");
    }
    if mode.is_strict() {
        for names in [["tenant", "other"], ["other", "tenant"]] {
            let both = client.transaction(async |t| {
                for name in names {
                    t.put(name, "key", "2");
                }
                Ok::<_, Error>(())
            });
            assert_eq!(both.await.unwrap_err().code(), "QUOTA_EXCEEDED");
            assert_eq!(client.keyspace("other").get("key").await.unwrap().value.unwrap().value, "1");
        }
        let version = tenant.get(keys[0].clone()).await.unwrap().value.unwrap().version;
        let renewed = tenant.batch_write([WriteOp::renew(keys[0].clone(), version, Duration::from_secs(60))]).await;
        assert_eq!(renewed.unwrap().items, [Ok(WriteOutcome::Applied { version, existed: true })]);
    }

    assert_eq!(tenant.scan(Range::all()).count().await.unwrap(), keys.len() as u64);
    task::try_join_all(keys.iter().map(|key| tenant.delete(key.clone()).into_future())).await.unwrap();
    let deleted_at = Instant::now();
    eventually!("writes resume", put(&tenant, mode, "key".into(), 1).await.is_ok());
    println!("{mode}: {} puts above the quota; resumed after {:?}", keys.len() - 20, deleted_at.elapsed());
    assert!(deleted_at.elapsed() < Duration::from_secs(10));
}

#[fulcrum_sim_hosts::test]
async fn a_sync_keyspace_stops_at_its_quota() {
    stops_and_resumes_without_the_metadata_store(Mode::Sync).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn an_async_keyspace_stops_at_its_quota() {
    stops_and_resumes_without_the_metadata_store(Mode::Async).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_leaderless_keyspace_stops_at_its_quota() {
    stops_and_resumes_without_the_metadata_store(Mode::Leaderless).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn splits_count_no_key_twice() {
    let cluster = start(3).await;
    let client = connect(&cluster).await;
    for mode in [Mode::Raft, Mode::Leaderless] {
        let tenant = create_tenant(&client, mode, 1).await;
        task::try_join_all((0..14).map(|number| put(&tenant, mode, number.to_string(), VALUE_BYTES))).await.unwrap();
        sleep(Duration::from_secs(2)).await;

        client.admin().scale_keyspace("tenant", 8).await.unwrap();
        for number in 100..200 {
            put(&tenant, mode, number.to_string(), 0).await.unwrap();
            sleep(PAUSE).await;
        }
        assert_eq!(client.admin().show_keyspace("tenant").await.unwrap().groups.len(), 8);

        put(&tenant, mode, "last".into(), 6 * VALUE_BYTES).await.unwrap();
        sleep(Duration::from_secs(3)).await;
        assert_eq!(put(&tenant, mode, "more".into(), 0).await.unwrap_err().code(), "QUOTA_EXCEEDED");
        client.admin().drop_keyspace("tenant").await.unwrap();
    }
}
