//! A keyspace whose option `zones` lists one of three regions. `docs/guides/zones.md` publishes these figures.
//!
//! The application and its router are in the first zone of that region. etcd's leader is in another region.

use super::Application;
use super::limits::{Ailment, Victim, limits};
use crate::site::{Geography, MODES, REGIONS, Regions, ms, zone_list};
use fulcrum_client::{Client, Error, KeyspaceSpec, Mode};
use fulcrum_lab::checked_load::spec;
use fulcrum_sim_hosts::elapsed;
use serde_json::Value;
use std::time::Duration;
use tokio::time::sleep;

const HOME: [u64; 3] = REGIONS[0];

/// Starts the cluster with a keyspace of each mode. All primaries are in the second zone of the region.
async fn start(etcd_zone: u64, modes: &[Mode]) -> Regions {
    let regions = Regions::start(Geography::three_regions(etcd_zone), &HOME[..1]).await;
    let keyspace = |mode: &Mode| {
        let primary_zone = if mode.is_ordered() { zone_list(&[HOME[1]]) } else { None };
        (mode.to_string(), KeyspaceSpec { zones: zone_list(&HOME), primary_zone, ..spec(*mode, 1, 3) })
    };
    regions.create(&Vec::from_iter(modes.iter().map(keyspace))).await;
    regions
}

async fn start_applications() -> [Application; 5] {
    let applications = MODES.map(|mode| Application::start(Regions::client_in(HOME[0]), mode.name()));
    sleep(ms(fastrand::u64(2_000..3_000))).await;
    let _warm_up = applications.each_ref().map(Application::take_waits);
    applications
}

/// The longest time of 30 requests, after a first one that opens the connections.
async fn slowest<T, R: IntoFuture<Output = Result<T, Error>>>(request: impl Fn(String) -> R) -> Duration {
    request("warm-up".to_owned()).await.unwrap();
    let mut slowest = Duration::ZERO;
    for key in 0..30 {
        sleep(ms(70)).await;
        let began = elapsed();
        request(key.to_string()).await.unwrap();
        slowest = slowest.max(elapsed() - began);
    }
    slowest
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn writes_from_the_region_of_a_keyspace_cross_no_other_region() {
    let regions = start(REGIONS[2][0], &[Mode::Sync]).await;
    let listing = |zones: &[u64]| KeyspaceSpec { zones: zone_list(zones), ..spec(Mode::Sync, 3, 3) };
    let one_of_each = REGIONS.map(|zones| zones[0]);
    regions.create(&[("other".to_owned(), listing(&HOME)), ("global".to_owned(), listing(&one_of_each))]).await;
    let client = Client::new(Regions::client_in(HOME[0])).unwrap();
    let [regional, global] = ["sync", "global"].map(|name| client.keyspace(name));

    let global_put = slowest(|key| global.put(key, "v")).await;
    let put = slowest(|key| regional.put(key, "v")).await;
    let commit = slowest(|key| client.commit().put("sync", &key, "v").put("other", &key, "v")).await;
    println!("put: {put:?}; commit in two groups: {commit:?}; put with a replica in each region: {global_put:?}");
    assert!(put <= ms(10) && commit <= ms(15) && global_put >= ms(80));
}

#[test]
#[ignore = "slow"]
fn the_loss_of_one_of_its_zones_costs_the_waits_of_a_cluster_in_one_region() {
    for ailment in [Ailment::Dead, Ailment::Frozen] {
        let waits = fulcrum_sim_hosts::run_test(|| async move {
            let mut regions = start(REGIONS[1][0], &MODES).await;
            let applications = start_applications().await;
            match ailment {
                Ailment::Dead => regions.kill(HOME[1]).await,
                _ => regions.cut_off(&[HOME[1]]),
            }
            sleep(ms(12_000)).await;
            applications.each_ref().map(|application| application.take_waits().longest())
        });

        let limits = MODES.map(|mode| limits(mode, Victim::Primary, ailment, ms(2)).longest);
        println!("{ailment} zone, {MODES:?}: {waits:?}, limits {limits:?}");
        assert!(waits.iter().zip(limits).all(|(wait, limit)| *wait <= limit));
    }
}

#[test]
#[ignore = "slow"]
fn the_loss_of_another_region_fails_and_delays_no_call() {
    for (lost, etcd, is_killed) in [(1, 2, false), (2, 1, true)] {
        fulcrum_sim_hosts::run_test(|| async move {
            let mut regions = start(REGIONS[etcd][0], &MODES).await;
            let applications = start_applications().await;
            let client = Client::new(Regions::client_in(HOME[0])).unwrap();
            let commit = |key: String| client.commit().put("sync", &key, "v").put("raft", &key, "v");

            // The fault outlasts the leases of the nodes. The return of the region must not delay a call either.
            let outage = async {
                if is_killed {
                    for zone in REGIONS[lost] {
                        regions.kill(zone).await;
                    }
                } else {
                    regions.cut_off(&REGIONS[lost]);
                }
                sleep(ms(20_000)).await;
                regions.cut_off(&[]);
                for zone in REGIONS[lost] {
                    regions.restart(zone).await;
                }
                sleep(ms(5_000)).await;
            };
            let mut longest = Duration::ZERO;
            tokio::select! {
                () = outage => {}
                () = async { loop { longest = longest.max(slowest(commit).await) } } => {}
            }

            let waits = applications.each_ref().map(|application| application.take_waits().longest());
            println!("region {lost}, killed: {is_killed}, {MODES:?}: {waits:?}; commits: {longest:?}");
            assert_eq!(applications.each_ref().map(Application::failed_calls), [0; 5]);
            assert!(waits.into_iter().chain([longest]).all(|wait| wait <= ms(200)));
        });
    }
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn the_advice_offers_the_region_of_the_clients_and_names_its_outage() {
    let regions = start(REGIONS[1][0], &[]).await;
    let zones = zone_list(&REGIONS.map(|zones| zones[0]));
    let global = KeyspaceSpec { zones, primary_zone: zone_list(&HOME[..1]), ..spec(Mode::Sync, 1, 3) };
    regions.create(&[("global".to_owned(), global)]).await;
    let _application = Application::start(Regions::client_in(HOME[0]), "global");
    sleep(ms(11_000)).await;

    let advice: Value = serde_json::from_str(&regions.observer.admin().advise("global", None).await.unwrap()).unwrap();
    let near = &advice["choices"][advice["nearer"].as_u64().unwrap_or_else(|| panic!("{advice}")) as usize];
    assert_eq!(near["command"], "fulcrum keyspace alter global --mode sync --zones z1,z2,z3 --primary-zone z1");
    assert_eq!(near["move_to"]["is_outage_survived_now"], true);
    assert!(near["slowest_ms"].as_f64().unwrap() < 10.0, "{near}");
}
