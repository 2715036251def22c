//! Calls of the Rust package that the shared scenarios lack: reads beside a transaction, and batches that fail in part.

use super::support::{connect, start};
use fulcrum_client::{
    Client, Condition, Error, ErrorAction, KeyspaceSpec, Mutation, Range, Transaction, WriteOp, outside_transaction,
};
use futures::TryStreamExt;
use std::pin::pin;

/// Returns those of the keys `a`, `b` and `c` that a transaction may not write after `read`.
async fn protected_keys(client: &Client, read: impl AsyncFn() -> Result<(), Error>) -> String {
    let mut protected = String::new();
    for key in ["a", "b", "c"] {
        let read = &read;
        let attempt = |t: Transaction| async move {
            read().await?;
            t.put("k", key, "1");
            Ok::<_, Error>(())
        };
        if let Err(error) = client.transaction(attempt).await {
            let text = error.to_string();
            assert!(["'k'", "t.get(", "outside_transaction"].iter().all(|words| text.contains(words)), "{text}");
            protected += key;
        }
    }
    protected
}

#[fulcrum_sim_hosts::test]
async fn every_read_beside_a_transaction_protects_what_it_has_returned() {
    let cluster = start(1).await;
    let client = connect(&cluster).await;
    let other = connect(&cluster).await;
    let spec = KeyspaceSpec { groups: Some(1), replication_factor: Some(1), ..KeyspaceSpec::default() };
    client.admin().create_keyspace("k", spec).await.unwrap();
    let keys = client.keyspace("k");
    assert_eq!(protected_keys(&client, async || Ok(())).await, "");

    let first_row = async || pin!(keys.scan(Range::all()).rows()).try_next().await.map(drop);
    assert_eq!(protected_keys(&client, first_row).await, "a");
    let last_row = async || pin!(keys.scan(Range::all()).reverse().rows()).try_next().await.map(drop);
    assert_eq!(protected_keys(&client, last_row).await, "c");
    let rest = async || keys.scan(Range::all()).after_key("a").rows().try_collect::<Vec<_>>().await.map(drop);
    assert_eq!(protected_keys(&client, rest).await, "bc");

    let siblings = async || keys.batch_get(["a", "c"]).siblings().await.map(drop);
    assert_eq!(protected_keys(&client, siblings).await, "ac");
    let pipelined = async || keys.get("b").submit(&client.pipeline()).await?.await.map(drop);
    assert_eq!(protected_keys(&client, pipelined).await, "b");
    let explicit = async || outside_transaction(keys.get("b")).await.map(drop);
    assert_eq!(protected_keys(&client, explicit).await, "");

    // The transactions of the same client join. Those of another client do not.
    for (reader, protected) in [(&client, ""), (&other, "b")] {
        let snapshot = async || reader.transactions().snapshot([("k", "b")]).await.map(drop);
        assert_eq!(protected_keys(&client, snapshot).await, protected);
        let inner = async || reader.transaction(async |t| t.get("k", "b").await).await.map(drop);
        assert_eq!(protected_keys(&client, inner).await, protected);
    }
}

#[fulcrum_sim_hosts::test]
async fn a_batch_fails_unless_every_write_is_applied() {
    let cluster = start(1).await;
    let client = connect(&cluster).await;
    let spec = KeyspaceSpec { groups: Some(1), replication_factor: Some(1), ..KeyspaceSpec::default() };
    client.admin().create_keyspace("k", spec).await.unwrap();
    let keys = client.keyspace("k");
    let put = WriteOp::new("text", Mutation::put("tea"));
    let if_absent = WriteOp { condition: Condition::Absent, ..put.clone() };

    let error = keys.batch_write([put, WriteOp::new("text", Mutation::increment(1))]).await.unwrap_err();
    assert!(error.to_string().starts_with("1 of 2 writes failed"), "{error}");
    assert_eq!((error.nothing_applied(), error.action()), (false, ErrorAction::CheckOutcome));
    let Error::Batch(written) = error else { panic!("{error}") };
    assert_eq!(Vec::from_iter(written.items.iter().map(Result::is_ok)), [true, false]);

    let error = keys.batch_write([if_absent.clone()]).await.unwrap_err();
    assert_eq!((error.code(), error.nothing_applied()), ("BATCH", true));
    let items = keys.batch_write([if_absent]).outcomes().await.unwrap().items;
    assert!(matches!(items[..], [Ok(fulcrum_client::WriteOutcome::ConditionFailed { .. })]), "{items:?}");
}
