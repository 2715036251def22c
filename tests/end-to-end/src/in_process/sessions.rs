//! Session reads without an explicit session token. A client must find its own writes.

use crate::in_process::support::{TIMEOUT, start};
use fulcrum_client::{Client, Config, KeyspaceSpec, Level, Range, Role};
use futures::TryStreamExt;

const KEYS: usize = 40;

/// A client must read its own writes at the `session` level, the default of `async` keyspaces. The test matters because
/// a backup can learn of a commit some milliseconds after the client does.
#[fulcrum_sim_hosts::test]
async fn a_client_without_a_session_reads_its_own_writes() {
    let cluster = start(3).await;
    let router = cluster.router_address().to_string();
    let client = Client::connect(Config::new(router).deadline(TIMEOUT)).await.unwrap();
    let spec = KeyspaceSpec { mode: Some("async".into()), ..KeyspaceSpec::default() };
    client.admin().create_keyspace("carts", spec).await.unwrap();

    let carts = client.keyspace("carts");
    for number in 0..KEYS {
        let key = format!("key-{number}");
        carts.put(&key, "v").await.unwrap();
        let got = carts.get(&key).await.unwrap();
        assert!(got.value.is_some(), "{key} is not found");
        assert_eq!((got.receipt.achieved, got.receipt.role), (Level::Session, Role::Primary));
        let many = carts.batch_get([&key]).await.unwrap();
        assert!(matches!(&many.items[0], Ok(Some(_))), "a batch does not find {key}");
        let rows: Vec<_> = carts.scan(Range::prefix(&key)).pages().try_collect().await.unwrap();
        assert!(rows.iter().any(|page| !page.rows.is_empty()), "a scan does not find {key}");
    }
    cluster.stop().await;
}
