//! What the cuts of a continuous backup cost the application.

use crate::site::{Part, Site, Zone, listing_routers, ms};
use fulcrum_api::task;
use fulcrum_client::{Client, Error, Mode};
use fulcrum_lab::checked_load::spec;
use fulcrum_sim_hosts::elapsed;
use fulcrum_types::{CutId, CutRetention};
use std::time::Duration;
use tokio::time::sleep;

/// Begins a transaction every 50 ms for 20 s, each with two keys of its own. Returns their durations.
async fn transfers(client: &Client) -> Vec<Duration> {
    let transfer = |number: u32| async move {
        sleep(number * ms(50)).await;
        let began = elapsed();
        let transaction = client.transaction(async |t| {
            t.put("k", format!("from/{number}"), "1");
            t.put("k", format!("to/{number}"), "1");
            Ok::<_, Error>(())
        });
        assert!(transaction.await.unwrap().committed());
        elapsed() - began
    };
    task::join_all((0..400).map(transfer)).await
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn across_80_ms_few_transactions_wait_for_the_cuts_of_a_continuous_backup() {
    let site = Site::start(ms(80)).await;
    site.create(&[("k".to_owned(), spec(Mode::Sync, 8, 3))]).await;
    let client = Client::new(listing_routers(Zone::A)).unwrap();
    let alone = transfers(&client).await;

    let cuts = Part::Clients(Zone::B).host().spawn(async {
        let client = Client::new(listing_routers(Zone::B)).unwrap();
        for (id, pause) in [(1, ms(4_000)), (2, ms(10_000))] {
            sleep(pause).await;
            client.cut_as(CutId(id), &[], CutRetention::History).await.unwrap();
        }
    });
    let beside = transfers(&client).await;
    cuts.await.unwrap();

    let delayed = alone.iter().zip(&beside).filter(|(alone, beside)| **beside > **alone + ms(10)).count();
    println!("{delayed} of {} transactions have waited", alone.len());
    assert!((1..=alone.len() / 20).contains(&delayed));
}
