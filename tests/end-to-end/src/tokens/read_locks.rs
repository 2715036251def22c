//! Transactions that read in a keyspace where their token may not write, beside a steady writer.

use super::world::World;
use fulcrum_client::Error;
use std::time::Duration;
use tokio::time::sleep;

/// Enough for many slow attempts on a busy machine.
const DEADLINE: Duration = Duration::from_secs(60);

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn slow_reads_without_the_right_to_write_do_not_starve() {
    let world = World::new().await;
    let root = world.client(&world.root).await;
    let billing = world.client(&world.token("billing", &["a:read", "b:write"]).await).await;
    let auditor = world.client(&world.token("auditor", &["a:read"]).await).await;
    root.keyspace("a").put("newest", "0").within(DEADLINE).await.unwrap();

    let write = async {
        for number in 1..=u64::MAX {
            root.keyspace("a").put("newest", number.to_string()).within(DEADLINE).await.unwrap();
            sleep(Duration::from_millis(20)).await;
        }
    };
    let read = async {
        // Each attempt reads another key, so no snapshot of the last attempt's keys is sufficient.
        let audit = async |t: fulcrum_client::Transaction| {
            let newest = t.get("a", "newest").await?.unwrap();
            sleep(Duration::from_millis(100)).await;
            t.get("a", newest).await
        };
        assert!(auditor.transactions().within(DEADLINE).run(audit).await.unwrap().committed());

        let bill = async |t: fulcrum_client::Transaction| {
            let newest = t.get("a", "newest").await?.unwrap();
            sleep(Duration::from_millis(1_300)).await;
            t.put("b", "billed", newest);
            Ok::<_, Error>(())
        };
        assert!(billing.transactions().within(DEADLINE).run(bill).await.unwrap().committed());
    };
    tokio::select! {
        () = write => {}
        () = read => {}
    }
}
