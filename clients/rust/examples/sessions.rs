//! Reads its own writes on any replica, then hands the session to another client. Run the quickstart example first: it
//! creates the keyspace.

use fulcrum_client::{Client, Config, Error, Level, Session};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let router = std::env::args().nth(1).unwrap_or_else(|| "http://127.0.0.1:7400".into());
    let writer = Client::connect(Config::new(router.as_str())).await?;
    let session = Session::new();
    let profiles = writer.keyspace("quickstart").in_session(&session).at(Level::Session);
    for version in 1..=3 {
        profiles.put("profile:ann", format!("version {version}")).await?;
        let got = profiles.get("profile:ann").await?;
        println!("read back from {} ({})", got.receipt.replica, got.receipt.role);
    }

    // The exported session is text, so it can be stored in a cookie, for example. A client that imports it sees at
    // least what this session has seen.
    let cookie = session.export();
    println!("exported session: {cookie}");
    let reader = Client::connect(Config::new(router.as_str())).await?;
    read_in_session(&reader, &cookie).await?;
    Ok(())
}

async fn read_in_session(client: &Client, cookie: &str) -> Result<(), Box<dyn std::error::Error>> {
    let session = Session::import(cookie)?;
    let profiles = client.keyspace("quickstart").in_session(&session).at(Level::Session);
    match profiles.get("profile:ann").await {
        Ok(got) => println!("the other client reads {:?}", got.value.map(|found| found.value)),
        // A failover of an `async` keyspace can lose writes that the session has seen. The read then fails instead of
        // returning older data.
        Err(error @ Error::Request(_)) => println!("read failed: {error}"),
        Err(error) => return Err(error.into()),
    }
    Ok(())
}
