//! Tests the writes that a transaction's closure makes outside its transaction.

use crate::support::connected;
use fulcrum_client::{Error, Mutation, WriteOp, outside_transaction};
use std::time::Duration;

#[fulcrum_sim_hosts::test]
async fn every_plain_write_inside_a_closure_is_rejected() {
    let (_fake, client) = connected().await;
    let (_other_fake, other) = connected().await;
    let outer = client.transaction(async |_| -> Result<_, Error> {
        for keys in [client.keyspace("accounts"), other.keyspace("accounts")] {
            let errors = [
                keys.put("anne", "1").await.err(),
                keys.delete("anne").await.err(),
                keys.increment("anne", 1).submit(&client.pipeline()).await.err(),
                keys.batch_write([WriteOp::new("anne", Mutation::Delete)]).await.err(),
                keys.update("anne", |_| "1").await.err(),
                keys.touch("anne", Duration::from_secs(1)).await.err(),
                keys.delete_prefix("anne").await.err(),
                other.commit().put("accounts", "anne", "1").await.err(),
            ];
            for error in errors.map(Option::unwrap) {
                assert!(error.nothing_applied() && error.to_string().contains("outside_transaction"), "{error}");
            }
        }
        Ok(())
    });
    assert!(outer.await.unwrap().committed());
}

#[fulcrum_sim_hosts::test]
async fn explicit_writes_outlast_a_failed_transaction() {
    let (fake, client) = connected().await;
    let outer = client.transaction(async |_| -> Result<(), Error> {
        assert!(outside_transaction(client.keyspace("accounts").put("anne", "1")).await?.applied());
        assert!(outside_transaction(client.commit().put("accounts", "bert", "2")).await?.committed());
        assert!(client.commit().put("accounts", "carl", "3").await?.committed());
        Err(Error::Config { reason: "sold out".into() })
    });
    assert_eq!(outer.await.unwrap_err().to_string(), "sold out");
    let stored = fake.with(|state| ["bert", "carl"].map(|key| state.transactions.get("accounts", key)));
    assert_eq!(stored, [Some("2".into()), None]);
}
