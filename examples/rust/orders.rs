//! Orders with stock and an index. A customer has at most 3 open orders, even if 8 requests arrive at once.
//!
//! Start `fulcrum dev`, then run `cargo run --example orders`.

use fulcrum_client::{Client, Config, Error, KeyspaceSpec, Partition, Range};
use futures::{TryStreamExt, future::try_join_all};

/// Returns false if the customer has too many open orders, or if the item is sold out.
async fn place(client: &Client, customer: &str, number: u32, item: &str) -> Result<bool, Error> {
    let orders = &client.keyspace("shop").text();
    let done = client.transaction(|t| async move {
        // A scan within one partition key needs only one group.
        if t.keyspace(orders).scan(Range::prefix(("open", Partition(customer)))).await?.len() >= 3 {
            return Ok::<_, Error>(false);
        }
        t.increment("shop", ("stock", item), -1).at_least(0);
        t.keyspace(orders).put(("open", Partition(customer), number), item);
        Ok(true)
    });
    Ok(done.await?.outcome == Ok(true))
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let client = Client::new(Config::from_env())?;
    client.admin().ensure_keyspace("shop", KeyspaceSpec::default()).await?;
    let shop = client.keyspace("shop").text();
    shop.delete_prefix(("open", Partition("alice"))).await?;
    shop.put(("stock", "tea"), "10").await?;

    let placed = try_join_all((0..8).map(|number| place(&client, "alice", number, "tea"))).await?;
    assert_eq!(placed.into_iter().filter(|is_placed| *is_placed).count(), 3);

    let newest: Vec<_> = shop.scan(Range::prefix(("open", Partition("alice")))).reverse().rows().try_collect().await?;
    newest.iter().for_each(|order| println!("{}: {}", order.parts().expect("a tuple key"), order.value));
    Ok(())
}
