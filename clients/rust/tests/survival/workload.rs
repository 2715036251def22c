//! The workload that `cargo xtask clients survival` runs during faults.
//!
//! This file defines it, and the other packages repeat it. `internals/packages.md` describes the test.

use fulcrum_api::task;
use fulcrum_client::{ChangeKind, Client, Config, Error, WatchEvent, WatchEvents};
use futures::TryStreamExt;
use std::time::Duration;

const KEYSPACE: &str = "survival";
const WORKERS: u32 = 8;

#[tokio::main(worker_threads = 4)]
async fn main() -> Result<(), Error> {
    let client = Client::connect(Config::from_env().deadline(Duration::from_secs(30))).await?;
    let keyspace = client.keyspace(KEYSPACE);
    let lock = keyspace.lock("rust/lock").await?;
    let mut events = keyspace.watch().prefix("rust/0/plain").with_current().events();
    while events.try_next().await? != Some(WatchEvent::CurrentComplete) {}

    let workers: Vec<_> = (0..WORKERS).map(|number| task::spawn(work(client.clone(), number))).collect();
    let mut all_rounds = futures::future::try_join_all(workers);
    let mut seen = 0;
    let rounds = loop {
        tokio::select! {
            rounds = &mut all_rounds => break rounds.expect("a worker has failed"),
            followed = follow(&mut events, &mut seen) => followed?,
        }
    };
    while seen < rounds[0] {
        follow(&mut events, &mut seen).await?;
    }
    assert!(!lock.is_lost() && lock.release().await?, "the lock was lost");
    Ok(())
}

/// Waits for the next event. Each change must be the successor of `seen`.
async fn follow(events: &mut WatchEvents, seen: &mut i64) -> Result<(), Error> {
    if let Some(WatchEvent::Change { change, .. }) = events.try_next().await? {
        *seen += 1;
        assert!(matches!(&change.kind, ChangeKind::Put(put) if put.value == seen.to_string()), "{seen}: {change:?}");
    }
    Ok(())
}

/// Returns the number of rounds. A failed call ends the process at once, so that the driver names the right fault.
async fn work(client: Client, number: u32) -> i64 {
    rounds(&client, number).await.unwrap_or_else(|error| {
        eprintln!("worker rust/{number}: {error}");
        std::process::exit(1)
    })
}

async fn rounds(client: &Client, number: u32) -> Result<i64, Error> {
    let keyspace = client.keyspace(KEYSPACE);
    let key = &|name: &str| format!("rust/{number}/{name}");
    let mut round = 0;
    loop {
        round += 1;
        assert_eq!(keyspace.increment(key("plain"), 1).await?.counter(), Some(round));
        let done = client.transaction(|t| async move {
            let read = t.get(KEYSPACE, key("read")).await?.unwrap_or_default();
            let read: i64 = String::from_utf8_lossy(&read).parse().unwrap_or(0);
            t.put(KEYSPACE, key("read"), (read + 1).to_string());
            t.increment(KEYSPACE, key("blind"), 1);
            Ok::<_, Error>(())
        });
        assert!(done.await?.committed());
        if keyspace.get("stop").await?.value.is_some() {
            keyspace.put(key("acknowledged"), round.to_string()).await?;
            return Ok(round);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
