//! Transfers money between accounts, then reads all balances in one snapshot. Start `fulcrum dev`, then run
//! `cargo run -p fulcrum-client --example bank`.

use fulcrum_client::{Client, Config, Error, KeyspaceSpec, RequestError, TransactionResult};
use futures::future::join_all;
use thiserror::Error;

const ACCOUNTS: [&str; 4] = ["anne", "bert", "carla", "dirk"];
const OPENING_BALANCE: u64 = 100;

#[derive(Debug, Error)]
enum TransferError {
    #[error("insufficient funds: the balance of {account} is {balance}")]
    InsufficientFunds { account: String, balance: u64 },
    #[error("the balance of {0} is not a number")]
    NotANumber(String),
    #[error(transparent)]
    Store(#[from] Error),
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), TransferError> {
    let router = std::env::args().nth(1).unwrap_or_else(|| "http://127.0.0.1:7400".into());
    let client = Client::connect(Config::new(router)).await?;
    open_accounts(&client).await?;

    // Run all transfers concurrently, so that some conflict and are retried.
    let transfers = (0..12).map(|n| transfer(&client, ACCOUNTS[n % 4], ACCOUNTS[(n + 1) % 4], 10 + n as u64));
    for done in join_all(transfers).await {
        let done = done?;
        println!("transferred, attempts: {}, retries: {:?}", done.attempts, done.retries);
    }

    match transfer(&client, "anne", "bert", 10_000).await {
        Err(TransferError::InsufficientFunds { account, balance }) => {
            println!("rejected: {account} has only {balance}")
        }
        other => println!("unexpected result: {other:?}"),
    }

    let balances = client.transactions().snapshot(ACCOUNTS.map(|name| ("bank", name))).await?;
    let mut total = 0;
    for (name, found) in ACCOUNTS.iter().zip(&balances.values) {
        let balance = number(name, found.as_ref().map(|found| found.value.as_ref()))?;
        println!("  {name}: {balance}");
        total += balance;
    }
    println!("total: {total} (all balances from one snapshot)");
    assert_eq!(total, OPENING_BALANCE * ACCOUNTS.len() as u64);
    Ok(())
}

/// Moves `amount` between two accounts. The client retries the transaction if another transaction changes one of the
/// accounts. If the closure returns an error, nothing is sent and the transaction returns that error.
async fn transfer(client: &Client, from: &str, to: &str, amount: u64) -> Result<TransactionResult<()>, TransferError> {
    client
        .transaction(async |t| {
            let found = t.get_many([("bank", from), ("bank", to)]).await?;
            let had = number(from, found[0].as_deref())?;
            let has = number(to, found[1].as_deref())?;
            let Some(left) = had.checked_sub(amount) else {
                let account = from.to_owned();
                return Err(TransferError::InsufficientFunds { account, balance: had });
            };
            t.put("bank", from, left.to_string());
            t.put("bank", to, (has + amount).to_string());
            Ok(())
        })
        .await
}

/// Sets all accounts to the opening balance in one commit. Existing balances are overwritten.
async fn open_accounts(client: &Client) -> Result<(), Error> {
    let admin = client.admin();
    if let Err(Error::Request(RequestError::UnknownKeyspace { .. })) = admin.show_keyspace("bank").await {
        admin.create_keyspace("bank", KeyspaceSpec::default()).await?;
    }
    let opening = client.commit();
    let opening =
        ACCOUNTS.iter().fold(opening, |opening, name| opening.put("bank", *name, OPENING_BALANCE.to_string()));
    opening.await.map(drop)
}

fn number(account: &str, value: Option<&[u8]>) -> Result<u64, TransferError> {
    let text = value.and_then(|value| std::str::from_utf8(value).ok());
    text.and_then(|text| text.parse().ok()).ok_or_else(|| TransferError::NotANumber(account.to_owned()))
}
