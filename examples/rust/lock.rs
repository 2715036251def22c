//! A lock with fencing. 5 workers bill one after the other, and a worker that has lost the lock cannot write.
//!
//! Start `fulcrum dev`, then run `cargo run --example lock`.

use fulcrum_client::{Client, Config, Error, KeyspaceSpec};
use futures::future::try_join_all;

async fn bill(client: &Client) -> Result<(), Error> {
    // This waits for its turn. The lock renews itself, and expires 10 s after this process dies.
    let lock = client.keyspace("shop").lock("billing").await?;
    // A process can pause for longer than that. The fence rejects the commit if the lock was lost meanwhile.
    let done = client.commit().fence(&lock).increment("shop", "invoices", 1).await?;
    println!("token {}: committed: {}", lock.token().0, done.committed());
    lock.release().await?;
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let client = Client::new(Config::from_env())?;
    client.admin().ensure_keyspace("shop", KeyspaceSpec::default()).await?;
    let shop = client.keyspace("shop").json::<i64>();
    shop.delete("invoices").await?;
    try_join_all((0..5).map(|_| bill(&client))).await?;

    let former = shop.lock("billing").await?;
    let token = former.token();
    former.release().await?; // has the same effect as an expiry
    let late = client.transaction(async |txn| {
        txn.fence_with_token("shop", "billing", token);
        txn.increment("shop", "invoices", 1);
        Ok::<_, Error>(())
    });
    assert!(!late.await?.committed());
    assert_eq!(shop.get("invoices").await?.map(|invoices| invoices.value), Some(5));
    Ok(())
}
