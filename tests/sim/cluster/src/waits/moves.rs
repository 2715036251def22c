//! The waits while a keyspace moves to the farthest region. `docs/guides/zones.md` publishes them.
//!
//! `MOVED_MB=1000` selects the size. All replicas are in memory, so the default is small.

use super::Application;
use crate::site::{Geography, MODES, REGIONS, Regions, ms, zone_list};
use fulcrum_client::{KeyspaceSpec, Mode, Mutation, Range, WriteOp};
use fulcrum_lab::checked_load::spec;
use fulcrum_sim_hosts::elapsed;
use std::time::Duration;
use tokio::time::sleep;

const VALUE_BYTES: usize = 100_000;
const VALUES_PER_MB: usize = 10;
/// The 24 changes of replicas take this long without any data.
const EMPTY_MOVE_WITHIN: Duration = ms(20_000);
/// `leaderless` is slowest. It copies two groups at a time, each with 200 kB per round trip of 80 ms.
const MB_WITHIN: Duration = ms(250);

/// Returns the number of failed calls, and the longest wait. Each end of the move has an application.
async fn move_keyspace(mode: Mode, megabytes: usize) -> (usize, Duration) {
    let [from, _, to] = REGIONS;
    let regions = Regions::start(Geography::three_regions(REGIONS[1][0]), &[from[0], to[0]]).await;
    regions.create(&[(mode.to_string(), KeyspaceSpec { zones: zone_list(&from), ..spec(mode, 8, 3) })]).await;
    let keyspace = regions.observer.keyspace(mode.name());
    for batch in 0..megabytes {
        let mut value = vec![0; VALUE_BYTES];
        let puts = Vec::from_iter((0..VALUES_PER_MB).map(|number| {
            fastrand::fill(&mut value);
            WriteOp::new(format!("loaded/{batch}/{number}"), Mutation::put(value.clone()))
        }));
        let write = if mode.is_ordered() { keyspace.batch_write(puts) } else { keyspace.batch_write(puts).blind() };
        assert!(write.await.unwrap().items.iter().all(Result::is_ok));
    }

    let applications = [from[0], to[0]].map(|zone| Application::start(Regions::client_in(zone), mode.name()));
    sleep(ms(2_000)).await;
    let admin = regions.observer.admin();
    let began = elapsed();
    admin.alter_keyspace(mode.name(), KeyspaceSpec { zones: zone_list(&to), ..Default::default() }).await.unwrap();
    let limit = EMPTY_MOVE_WITHIN + MB_WITHIN * megabytes as u32;
    while !admin.status(None).await.unwrap().placement.unwrap().moves.is_empty() {
        assert!(elapsed() - began < limit, "the move of {mode} has not ended after {limit:?}");
        sleep(ms(1_000)).await;
    }
    let took = elapsed() - began;
    sleep(ms(2_000)).await;

    let failed = applications.iter().map(Application::failed_calls).sum();
    let longest = applications.iter().map(|application| application.take_waits().longest()).max().unwrap();
    println!("| {mode} | {megabytes} MB in {took:.0?} | {failed} failed calls | longest wait {longest:.0?} |");
    let kept = keyspace.scan(Range::prefix("loaded/")).count().await.unwrap();
    assert_eq!(kept, (megabytes * VALUES_PER_MB) as u64);
    (failed, longest)
}

#[test]
#[ignore = "slow"]
fn a_move_to_another_region_fails_no_call_and_delays_none_for_a_second() {
    let megabytes = std::env::var("MOVED_MB").map_or(40, |text| text.parse().expect("MOVED_MB must be a number"));
    let results = MODES.map(|mode| fulcrum_sim_hosts::run_test(move || move_keyspace(mode, megabytes)));
    assert!(results.iter().all(|(failed, longest)| *failed == 0 && *longest <= ms(1_000)), "{results:?}");
}
