//! How often a mirror answers from memory, and how long its reads wait during an outage.

use crate::site::{MODES, Part, Site, Zone, address_of, listing_routers, ms, name_of};
use fulcrum_api::task;
use fulcrum_client::{
    Client, Config, KeyspaceSpec, Level, LoweredBy, Mirror, Mode, NodeId, Range, Receipt, StalenessBasis,
};
use fulcrum_lab::checked_load::spec;
use fulcrum_lab::fault::Fault;
use fulcrum_sim_hosts::elapsed;
use fulcrum_test_support::eventually;
use std::time::Duration;
use tokio::time::sleep;

const MAX_STALE: Duration = ms(2_000);
const IF_UNREACHABLE: Duration = ms(300_000);

/// Opens a mirror of the keyspace `flags` on the host of a zone's clients.
async fn mirror_in(zone: Zone, config: Config, if_unreachable: Duration) -> Mirror {
    let open = async move {
        let flags = Client::new(config).unwrap().keyspace("flags");
        flags.mirror("", MAX_STALE).if_unreachable(if_unreachable).await.unwrap()
    };
    Part::Clients(zone).host().spawn(open).await.unwrap()
}

/// A successful get.
struct Read {
    began: Duration,
    took: Duration,
    value: Option<String>,
    receipt: Receipt,
}

impl Read {
    fn is_hit(&self) -> bool {
        self.receipt.basis == StalenessBasis::Mirror && self.receipt.lowered.is_none()
    }

    fn show(&self, when: &str) {
        let Receipt { basis, achieved, lowered, staleness, .. } = &self.receipt;
        let Self { value, took, .. } = self;
        println!("{when}: {value:?} in {took:?}, basis {basis:?}, {achieved}, lowered {lowered:?}, age {staleness:?}");
    }
}

/// Gets a key every 10 ms for this long. No get may fail.
async fn read_for(zone: Zone, mirror: &Mirror, key: &str, time: Duration) -> Vec<Read> {
    let (mirror, key) = (mirror.clone(), key.to_owned());
    let reading = Part::Clients(zone).host().spawn(async move {
        let end = elapsed() + time;
        let mut reads = Vec::new();
        while elapsed() < end {
            let began = elapsed();
            let got = mirror.get(&key).await.unwrap();
            let value = got.value.map(|found| found.value.escape_ascii().to_string());
            reads.push(Read { began, took: elapsed() - began, value, receipt: got.receipt });
            sleep(ms(10)).await;
        }
        reads
    });
    reading.await.unwrap()
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_mirror_answers_with_its_true_age_while_all_servers_are_dead_for_a_minute() {
    let mut site = Site::start(ms(2)).await;
    site.create(&[("flags".to_owned(), spec(Mode::Sync, 2, 3))]).await;
    site.observer.keyspace("flags").put("checkout", "old").await.unwrap();
    let mirror = mirror_in(Zone::A, listing_routers(Zone::A), IF_UNREACHABLE).await;
    let brief = mirror_in(Zone::A, listing_routers(Zone::A), ms(30_000)).await;
    let before = read_for(Zone::A, &mirror, "checkout", ms(3_000)).await;
    assert!(before.iter().all(Read::is_hit));
    before.last().unwrap().show("before");

    let servers = Zone::ALL.into_iter().flat_map(|zone| [Part::Router(zone), Part::Node(zone)]).chain([Part::Etcd]);
    let servers = Vec::from_iter(servers);
    for part in &servers {
        site.begin(Fault::Kill, *part).await;
    }
    let killed_at = elapsed();
    let during = read_for(Zone::A, &mirror, "checkout", ms(60_000)).await;
    for read in &during {
        let (age, outage) = (read.receipt.staleness.unwrap(), read.began - killed_at);
        assert!(outage <= age && age <= outage + ms(3_500), "the age is {age:?} after {outage:?}");
        let lowered = (age > MAX_STALE).then_some((Level::Bounded(IF_UNREACHABLE), Some(LoweredBy::Silence)));
        assert_eq!((read.receipt.achieved, read.receipt.lowered), lowered.unwrap_or((Level::Bounded(MAX_STALE), None)));
        assert_eq!((read.value.as_deref(), read.receipt.basis), (Some("old"), StalenessBasis::Mirror));
    }
    let waits = Vec::from_iter(during.iter().map(|read| read.took).filter(|took| !took.is_zero()));
    assert!(waits.len() <= 1 && waits.iter().all(|took| *took <= ms(1_010)), "{waits:?}");
    during.iter().find(|read| !read.is_hit()).unwrap().show("first lowered read");
    during.last().unwrap().show("after 60 s");
    assert_eq!(brief.get("checkout").await.unwrap_err().code(), "UNREACHABLE");

    for part in servers.iter().rev() {
        site.end(Fault::Kill, *part).await;
    }
    let flags = site.observer.keyspace("flags");
    eventually!("the cluster accepts writes", flags.put("checkout", "new").await.is_ok());
    let after = read_for(Zone::A, &mirror, "checkout", ms(8_000)).await;
    let is_recovered = |read: &&Read| read.is_hit() && read.value.as_deref() == Some("new");
    let recovered = after.iter().rev().take_while(is_recovered).last().expect("the mirror does not recover");
    let took = recovered.began - after[0].began;
    recovered.show(&format!("{took:?} after the first write"));
    assert!(took <= ms(5_000), "{took:?}");
}

/// Returns the hits and the reads of two mirrors. One has a distant router, and the other distant primaries.
async fn hits_across_zones(mode: Mode, time: Duration) -> [(usize, usize); 2] {
    let site = Site::start(ms(80)).await;
    site.create_in_zone_a("flags", mode, 4).await;
    let client = site.observer.clone();
    task::spawn(async move {
        for turn in 0.. {
            let [one, other] = [turn % 8, (turn + 3) % 8].map(|key| format!("flag/{key}"));
            if mode.is_strict() && turn % 2 == 0 {
                assert!(client.commit().put("flags", one, "v").put("flags", other, "v").await.unwrap().committed());
            } else {
                client.keyspace("flags").put(one, "v").await.unwrap();
            }
            // Quiet times let the groups become idle.
            sleep(ms(if turn % 20 == 19 { 6_000 } else { 100 })).await;
        }
    });

    let count = async |router: Zone| {
        let mirror = mirror_in(Zone::C, Config::new(address_of(router).to_string()), MAX_STALE).await;
        let reads = read_for(Zone::C, &mirror, "flag/0", time).await;
        (reads.iter().filter(|read| read.is_hit()).count(), reads.len())
    };
    tokio::join!(count(Zone::A), count(Zone::C)).into()
}

#[test]
#[ignore = "slow"]
fn across_80_ms_at_most_one_read_in_a_thousand_misses() {
    crate::parallel::map(MODES.into_iter().filter(|mode| mode.is_ordered()), |mode| {
        let counts = fulcrum_sim_hosts::run_test(|| hits_across_zones(mode, ms(25_000)));
        println!("{mode}: (hits, reads) with a distant router, and with distant primaries: {counts:?}");
        assert!(counts.iter().all(|(hits, reads)| hits * 1_000 >= reads * 999), "{mode}: {counts:?}");
    });
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_paused_process_does_not_answer_from_its_old_proof() {
    let mut site = Site::start(ms(2)).await;
    site.create(&[("flags".to_owned(), spec(Mode::Sync, 2, 3))]).await;
    let mirror = mirror_in(Zone::A, listing_routers(Zone::A), IF_UNREACHABLE).await;
    sleep(ms(100)).await;

    // The response to the last call waits in the buffer of the process.
    site.begin(Fault::Pause, Part::Clients(Zone::A)).await;
    sleep(ms(1_000)).await;
    site.observer.keyspace("flags").put("checkout", "new").await.unwrap();
    sleep(ms(10_000)).await;
    site.end(Fault::Pause, Part::Clients(Zone::A)).await;

    let reads = read_for(Zone::A, &mirror, "checkout", ms(2_000)).await;
    assert!(reads.iter().all(|read| read.value.is_some()) && reads.last().unwrap().is_hit());
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn only_the_keys_of_a_dead_group_are_lowered_and_no_read_waits() {
    let mut site = Site::start(ms(2)).await;
    let zones = Some([Zone::B, Zone::C].map(name_of).join(","));
    site.create(&[("flags".to_owned(), KeyspaceSpec { zones, ..spec(Mode::Sync, 2, 1) })]).await;
    let mut keys = std::collections::BTreeMap::<NodeId, String>::new();
    for key in (0..16).map(|key| format!("flag/{key}")) {
        keys.insert(site.observer.keyspace("flags").put(&key, "old").await.unwrap().receipt.replica, key);
    }
    let [healthy, lost] = <[String; 2]>::try_from(Vec::from_iter(keys.into_values())).unwrap();
    let mirror = mirror_in(Zone::A, listing_routers(Zone::A), IF_UNREACHABLE).await;

    site.begin(Fault::Kill, Part::Node(Zone::C)).await;
    sleep(ms(4_000)).await;
    site.observer.keyspace("flags").put(&healthy, "new").await.unwrap();
    // The time outlasts that after which a watch gives up on a group.
    let [of_healthy, of_lost] = [&healthy, &lost].map(|key| read_for(Zone::A, &mirror, key, ms(40_000)));
    let (of_healthy, of_lost) = tokio::join!(of_healthy, of_lost);

    assert!(of_healthy.iter().all(|read| read.value.as_deref() == Some("new") && read.receipt.lowered.is_none()));
    assert!(of_lost.iter().all(|read| read.value.as_deref() == Some("old") && read.receipt.lowered.is_some()));
    let longest = of_healthy.iter().chain(&of_lost).map(|read| read.took).max().unwrap();
    assert!(longest <= ms(20), "{longest:?}");
    assert_eq!(mirror.scan(Range::all()).count().await.unwrap(), 16);
}
