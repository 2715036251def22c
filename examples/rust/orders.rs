//! Orders with stock and an index. A customer has at most 3 open orders, even if 8 requests arrive at once.
//!
//! Start `fulcrum dev`, then run `cargo run --example orders`.

use fulcrum_client::{Client, Config, Error, KeyspaceSpec, Range};
use futures::TryStreamExt;
use futures::future::try_join_all;

/// Returns false if the customer has too many open orders, or if the item is sold out.
async fn place(client: &Client, customer: &str, number: u32, item: &str) -> Result<bool, Error> {
    // The braces mark the partition key. A scan in a transaction stays within one.
    let open = &format!("open/{{{customer}}}/");
    let done = client.transaction(|t| async move {
        if t.scan("shop", Range::prefix(open)).limit(3).await?.len() == 3 {
            return Ok::<_, Error>(false);
        }
        t.increment("shop", format!("stock/{item}"), -1).at_least(0);
        t.put("shop", format!("{open}{number:06}"), item);
        Ok(true)
    });
    Ok(done.await?.outcome == Ok(true))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let client = Client::connect(Config::from_env()).await?;
    client.admin().ensure_keyspace("shop", KeyspaceSpec::default()).await?;
    let shop = client.keyspace("shop");
    shop.delete_prefix("open/{alice}/").await?;
    shop.put("stock/tea", "10").await?;

    let placed = try_join_all((0..8).map(|number| place(&client, "alice", number, "tea"))).await?;
    assert_eq!(placed.into_iter().filter(|is_placed| *is_placed).count(), 3);

    let newest: Vec<_> = shop.scan(Range::prefix("open/{alice}/")).reverse().limit(20).rows().try_collect().await?;
    assert_eq!(newest.len(), 3);
    newest.iter().for_each(|row| println!("{:?}: {:?}", row.key, row.value.value));
    Ok(())
}
