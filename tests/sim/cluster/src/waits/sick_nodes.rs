//! Requests beside nodes that are silent or slow.

use crate::site::{Part, Site, Zone, listing_routers, ms, node_in};
use fulcrum_client::{Client, Mode, WatchEvent};
use fulcrum_lab::fault::Fault;
use fulcrum_sim_hosts::{Link, elapsed};
use fulcrum_test_support::eventually;
use fulcrum_types::{ErrorAction, GroupId};
use futures::TryStreamExt;
use futures::future::join_all;
use tokio::time::sleep;

#[fulcrum_sim_hosts::test]
async fn a_write_that_waits_for_a_silent_backup_ends_with_the_recovery_of_its_group() {
    let mut site = Site::start(ms(0)).await;
    site.create_in_zone_a("k", Mode::Sync, 1).await;
    let keyspace = Client::new(listing_routers(Zone::A)).unwrap().keyspace("k");

    let mut delays = Vec::new();
    for backup in [Zone::B, Zone::C].map(Part::Node) {
        eventually!(
            "all replicas are in sync",
            keyspace.put("k", "v").await.unwrap().receipt.acknowledged_by.len() == 3
        );
        sleep(ms(2_000)).await;
        site.begin(Fault::Pause, backup).await;
        let frozen_at = elapsed();
        let write_after = async |time: u64| {
            sleep(ms(time)).await;
            keyspace.put(time.to_string(), "v").await.unwrap();
            elapsed() - frozen_at
        };

        // The last write needs no retry, so it shows when the group commits again.
        let mut ends = join_all([0, 20, 40, 60, 600].map(&write_after)).await;
        let recovery = ends.pop().unwrap();
        assert!(recovery < ms(1_200), "{recovery:?}");
        delays.extend(ends.into_iter().map(|end| end.saturating_sub(recovery)));
        site.end(Fault::Pause, backup).await;
    }
    assert!(delays.iter().all(|delay| *delay <= ms(200)), "{delays:?}");
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn watches_that_are_far_behind_keep_their_progress_if_each_page_takes_seconds() {
    const WRITES: usize = 40;
    let site = Site::start(ms(0)).await;
    site.create_in_zone_a("k", Mode::Sync, 1).await;
    let keyspace = Client::new(listing_routers(Zone::A)).unwrap().keyspace("k");
    let mut events = site.observer.keyspace("k").watch().events();
    events.try_next().await.unwrap();
    for number in 0..WRITES {
        keyspace.put(number.to_string(), vec![0; 50_000]).await.unwrap();
    }

    for node in Zone::ALL.map(|zone| Part::Node(zone).host()) {
        node.set_link_to(Part::Router(Zone::A).host(), Link { bytes_per_second: Some(800_000), ..Link::default() });
    }
    let began = elapsed();
    let catch_up = async |_| {
        let mut events = keyspace.watch().from(events.token().unwrap()).events();
        let mut changes = 0;
        while changes < WRITES {
            changes += usize::from(matches!(events.try_next().await.unwrap(), Some(WatchEvent::Change { .. })));
        }
    };
    join_all((0..8).map(&catch_up)).await;
    assert!(elapsed() - began < ms(24_000), "the link needs 20 s, the watches took {:?}", elapsed() - began);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_promotion_that_a_failover_overtakes_is_not_invalid() {
    let mut site = Site::start(ms(0)).await;
    site.create_in_zone_a("k", Mode::Async, 1).await;
    let admin = site.observer.admin();
    let group = GroupId(admin.status(None).await.unwrap().groups[0].id);
    site.observer.keyspace("k").put("k", "v").await.unwrap();

    site.begin(Fault::Pause, Part::Node(Zone::B)).await;
    let freeze_primary = async {
        sleep(ms(20)).await;
        site.begin(Fault::Pause, Part::Node(Zone::A)).await;
    };
    let (promotion, ()) = tokio::join!(admin.promote(group, Some(node_in(Zone::B))), freeze_primary);
    let error = promotion.unwrap_err();
    assert!(error.to_string().contains("not the requested node"), "{error}");
    assert_ne!(error.request_error().unwrap().action(), ErrorAction::FixRequest);
}
