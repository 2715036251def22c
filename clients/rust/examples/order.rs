//! Takes goods from one keyspace and writes an order to another, in one transaction. Start `fulcrum dev`, then run
//! `cargo run -p fulcrum-client --example order`.

use fulcrum_client::{Client, Config, Error, KeyspaceSpec, RequestError, Session, TransactionResult};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let router = std::env::args().nth(1).unwrap_or_else(|| "http://127.0.0.1:7400".into());
    let client = Client::connect(Config::new(router)).await?;
    for keyspace in ["stock", "orders"] {
        make(&client, keyspace).await?;
    }
    let session = Session::new();
    client
        .commit()
        .put("stock", "apples", "3")
        .delete("orders", "order/1")
        .delete("orders", "order/2")
        .in_session(&session)
        .await?;

    let first = order(&client, &session, "order/1", "apples", 2).await?;
    print_result("order/1", &first);
    print_result("order/2", &order(&client, &session, "order/2", "apples", 2).await?);
    print_result("order/1", &order(&client, &session, "order/1", "apples", 1).await?);

    // This read uses the session, so any replica that has applied the write of `order/1` can serve it.
    let orders = client.keyspace("orders").in_session(&session);
    let found = orders.get("order/1").at(fulcrum_client::Level::Session).await?;
    println!("{} returned {:?}", found.receipt.replica, found.value.map(|found| found.value));
    Ok(())
}

fn print_result(order: &str, done: &TransactionResult<Reservation>) {
    match &done.outcome {
        Ok(Reservation::Reserved { left }) => {
            println!("{order}: reserved, {left} left in stock; versions {:?}", done.versions)
        }
        Ok(Reservation::InsufficientStock { there }) => println!("{order}: rejected, only {there} in stock"),
        Err(failed) => println!("{order}: already exists, at version {:?}", failed.current),
    }
}

/// Whether the stock was sufficient.
enum Reservation {
    Reserved { left: u64 },
    InsufficientStock { there: u64 },
}

/// Places an order. If the order number already exists, the condition fails and the outcome is `Err(ConditionFailed)`.
/// Insufficient stock is a normal return value.
async fn order(
    client: &Client,
    session: &Session,
    number: &str,
    what: &str,
    amount: u64,
) -> Result<TransactionResult<Reservation>, Error> {
    client
        .transactions()
        .in_session(session)
        .run(async |t| {
            let there = t.get("stock", what).await?;
            let there = there.and_then(|there| std::str::from_utf8(&there).ok()?.parse().ok());
            let there: u64 = there.unwrap_or(0);
            t.if_absent("orders", number);
            let Some(left) = there.checked_sub(amount) else {
                return Ok(Reservation::InsufficientStock { there });
            };
            t.put("orders", number, format!("{amount} {what}"));
            t.put("stock", what, left.to_string());
            Ok(Reservation::Reserved { left })
        })
        .await
}

async fn make(client: &Client, keyspace: &str) -> Result<(), Error> {
    let admin = client.admin();
    match admin.show_keyspace(keyspace).await {
        Err(Error::Request(RequestError::UnknownKeyspace { .. })) => {
            admin.create_keyspace(keyspace, KeyspaceSpec::default()).await.map(drop)
        }
        known => known.map(drop),
    }
}
