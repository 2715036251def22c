//! Tests how scans, counts and batches renew and end the snapshots that routers take for them.

use crate::support::{FakeServer, Reaction, connected};
use fulcrum_client::{Client, Range, RequestError, Scan};
use futures::{StreamExt, TryStreamExt};
use std::time::Duration;
use tokio::time::sleep;

/// Returns the scan of 8 rows in pages of 4.
async fn long_scan() -> (FakeServer, Client, Scan) {
    let (fake, client) = connected().await;
    fake.with(|state| {
        state.values.extend((0..8).map(|key| (vec![key], vec![key])));
        state.snapshot = "snapshot".into();
        state.page_rows = Some(4);
    });
    let scan = client.keyspace("k").scan(Range::all());
    (fake, client, scan)
}

/// Returns the calls for the snapshot since the last look.
async fn calls(fake: &FakeServer, client: &Client) -> Vec<&'static str> {
    client.await_background_calls().await;
    fake.with(|state| std::mem::take(&mut state.snapshot_calls))
}

#[fulcrum_sim_hosts::test]
async fn taking_a_row_renews_the_snapshot_once_a_minute_and_the_last_page_ends_it() {
    let (fake, client, scan) = long_scan().await;
    let mut rows = Box::pin(scan.rows());
    let expected: [(u64, &[&str]); 6] = [(0, &[]), (59, &[]), (2, &["keep"]), (59, &[]), (0, &["end"]), (900, &[])];
    for (seconds, expected) in expected {
        sleep(Duration::from_secs(seconds)).await;
        assert_eq!(calls(&fake, &client).await, [""; 0], "an idle reader sends nothing");
        rows.try_next().await.unwrap().unwrap();
        assert_eq!(calls(&fake, &client).await, expected, "after {seconds} s");
    }
    drop(rows);
    assert_eq!(calls(&fake, &client).await, [""; 0]);
}

#[fulcrum_sim_hosts::test]
async fn taking_a_page_renews_the_snapshot() {
    let (fake, client, scan) = long_scan().await;
    fake.with(|state| state.page_rows = Some(1));
    let mut pages = Box::pin(scan.pages());
    pages.try_next().await.unwrap();
    sleep(Duration::from_secs(61)).await;
    pages.try_next().await.unwrap();
    assert_eq!(calls(&fake, &client).await, ["keep"]);
}

#[fulcrum_sim_hosts::test]
async fn a_scan_that_stops_early_ends_its_snapshot_unless_the_caller_has_a_token() {
    let (fake, client, scan) = long_scan().await;
    fake.with(|state| state.page_rows = Some(2));
    scan.clone().rows().take(1).count().await;
    assert_eq!(calls(&fake, &client).await, ["end"]);
    assert_eq!(scan.clone().count().await.unwrap(), 8);
    assert_eq!(calls(&fake, &client).await, ["end"]);

    let token = Box::pin(scan.clone().pages()).try_next().await.unwrap().unwrap().resume.unwrap();
    scan.clone().after(token.clone()).rows().take(1).count().await;
    assert_eq!(calls(&fake, &client).await, [""; 0]);
    assert_eq!(scan.after(token).pages().count().await, 3);
    assert_eq!(calls(&fake, &client).await, ["end"]);
}

#[fulcrum_sim_hosts::test]
async fn a_count_keeps_its_snapshot_for_a_retry_and_ends_it_after_a_final_error() {
    let (fake, client, scan) = long_scan().await;
    fake.react([Reaction::Lose, Reaction::Refuse(RequestError::NoDataLeft)]);
    assert_eq!(scan.count().await.unwrap_err().code(), "NO_DATA_LEFT");
    assert_eq!(calls(&fake, &client).await, ["end"]);
}

#[fulcrum_sim_hosts::test]
async fn a_batch_ends_its_snapshot_after_its_last_call() {
    let (fake, client, _) = long_scan().await;
    let batch = client.keyspace("k").batch_get((0..2_000).map(|key| key.to_string())).await.unwrap();
    assert_eq!(batch.items.len(), 2_000);
    assert_eq!(calls(&fake, &client).await, ["batch", "batch", "end"]);
}
