//! A node that fails again and again stops delaying clients, and returns when it is healthy or needed.

use super::Application;
use crate::site::{Part, Site, Zone, listing_routers, ms, node_in};
use fulcrum_api::task;
use fulcrum_client::{GroupStatus, Mode};
use fulcrum_lab::fault::{Direction, Fault, Peers, ZoneFault};
use fulcrum_sim_hosts::elapsed;
use fulcrum_types::GroupId;
use std::time::Duration;
use tokio::time::sleep;

const MODES: [Mode; 2] = [Mode::Sync, Mode::Raft];
const ZONE_CUT: Fault = Fault::Zone(ZoneFault::Partitioned);
const FAR_NODE: Part = Part::Node(Zone::C);

/// Starts a cluster with a keyspace of each of the [`MODES`]. Their groups are idle.
async fn start(round_trip: Duration, groups: u32) -> Site {
    let site = Site::start(round_trip).await;
    task::join_all(MODES.map(|mode| site.create_in_zone_a(mode.name(), mode, groups))).await;
    site
}

fn start_applications() -> [Application; 2] {
    MODES.map(|mode| Application::start(listing_routers(Zone::A), mode.name()))
}

/// The zones of the nodes that are on probation.
fn on_probation(group: &GroupStatus) -> Vec<Zone> {
    let is_on_probation =
        |zone: &Zone| group.replicas.iter().any(|replica| replica.node == node_in(*zone).0 && replica.probation_ms > 0);
    Zone::ALL.into_iter().filter(is_on_probation).collect()
}

impl Site {
    /// Pauses the node of each zone in turn for `lasts`, and then lets all nodes run for as long.
    async fn stall_in_turns(&mut self, zones: &[Zone], lasts: Duration) {
        for zone in zones {
            self.begin(Fault::Pause, Part::Node(*zone)).await;
            sleep(lasts).await;
            self.end(Fault::Pause, Part::Node(*zone)).await;
            sleep(lasts).await;
        }
    }

    async fn groups(&self, keyspace: &str) -> Vec<GroupStatus> {
        self.observer.admin().status(Some(keyspace)).await.unwrap().groups
    }

    async fn assert_whole_within(&self, limit: Duration) {
        let began = elapsed();
        while self.groups("sync").await.iter().any(|group| group.in_sync.len() < 3 || !on_probation(group).is_empty()) {
            assert!(elapsed() - began < limit, "{:?}", self.groups("sync").await);
            sleep(limit / 20).await;
        }
    }
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_flapping_zone_stops_delaying_writes_and_returns_within_two_minutes() {
    let mut site = start(ms(80), 1).await;
    site.flap(ZONE_CUT, FAR_NODE, ms(12_000)).await;

    let applications = start_applications();
    site.flap(ZONE_CUT, FAR_NODE, ms(24_000)).await;
    let [sync, raft] = applications.map(|application| application.take_waits().without_service(ms(800)));
    assert_eq!(raft, ms(0));
    assert!(sync <= ms(24_000) / 20, "{sync:?}");

    // The learner follows the log, and the voter stays a voter.
    for (keyspace, members) in [("sync", 2), ("raft", 3)] {
        let group = &site.groups(keyspace).await[0];
        assert_eq!((group.in_sync.len(), on_probation(group)), (members, vec![Zone::C]));
        assert!(group.replicas.iter().all(|replica| replica.lag_entries < 5), "{group:?}");
    }
    site.assert_whole_within(ms(110_000)).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn stalls_below_all_timeouts_stop_blocking_reads_and_writes() {
    let mut site = start(ms(0), 1).await;
    let applications = start_applications();
    let stalls = [Zone::B; 4];
    site.stall_in_turns(&stalls, ms(700)).await;
    assert!(applications[0].take_waits().longest() > ms(500));
    site.stall_in_turns(&stalls, ms(700)).await;
    assert_eq!(applications[0].take_waits().without_service(ms(50)), ms(0));
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_stalling_primary_hands_over_and_does_not_get_its_role_back() {
    let mut site = start(ms(0), 1).await;
    let applications = start_applications();
    site.stall_in_turns(&[Zone::A; 5], ms(800)).await;
    assert!(applications.iter().all(|application| application.take_waits().longest() > ms(600)));

    // This outlasts the 30 s after which placement returns a primary to its zone.
    site.stall_in_turns(&[Zone::A; 25], ms(800)).await;
    assert_eq!(applications.map(|application| application.take_waits().without_service(ms(50))), [ms(0); 2]);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_new_group_and_a_new_primary_know_a_probation_which_yields_to_min_in_sync() {
    let mut site = start(ms(0), 1).await;
    site.flap(ZONE_CUT, FAR_NODE, ms(20_000)).await;
    site.create_in_zone_a("new", Mode::Sync, 1).await;
    assert_eq!(on_probation(&site.groups("new").await[0]), [Zone::C]);

    let group = GroupId(site.groups("sync").await[0].id);
    site.observer.admin().promote(group, Some(node_in(Zone::B))).await.unwrap();
    let [application, _] = start_applications();
    sleep(ms(2_000)).await;
    assert_eq!(site.groups("sync").await[0].in_sync, [1, 2]);

    site.begin(Fault::Kill, Part::Node(Zone::B)).await;
    sleep(ms(2_000)).await;
    assert_eq!(site.groups("sync").await[0].in_sync, [1, 3]);
    let longest = application.take_waits().longest();
    assert!(longest < ms(700), "{longest:?}");
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn both_ends_of_a_flapping_link_keep_each_other_out() {
    let mut site = start(ms(0), 2).await;
    let group = GroupId(site.groups("sync").await[0].id);
    site.observer.admin().promote(group, Some(node_in(Zone::B))).await.unwrap();
    let cut = Fault::Partition(Peers::Node(node_in(Zone::B)), Direction::Both);
    site.flap(cut, Part::Node(Zone::A), ms(16_000)).await;

    let applications = start_applications();
    site.flap(cut, Part::Node(Zone::A), ms(8_000)).await;
    assert_eq!(applications.map(|application| application.take_waits().without_service(ms(50))), [ms(0); 2]);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn the_first_return_has_no_probation_however_many_groups_notice_it() {
    let mut site = start(ms(0), 8).await;
    for (fault, part) in [(Fault::Kill, Part::Node(Zone::B)), (ZONE_CUT, FAR_NODE)] {
        site.begin(fault, part).await;
        sleep(ms(2_000)).await;
        site.end(fault, part).await;
        site.assert_whole_within(ms(1_000)).await;
    }
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn no_node_stays_out_if_all_stall_in_turns() {
    let mut site = start(ms(0), 4).await;
    site.stall_in_turns(&Zone::ALL.repeat(5), ms(1_400)).await;
    site.assert_whole_within(ms(1_000)).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn the_old_probation_of_a_healthy_node_does_not_excuse_a_flapping_one() {
    let mut site = start(ms(0), 1).await;
    site.flap(ZONE_CUT, FAR_NODE, ms(20_000)).await;
    let [application, _] = start_applications();
    site.flap(Fault::Pause, Part::Node(Zone::B), ms(20_000)).await;
    assert!(application.take_waits().longest() > ms(500));

    site.flap(Fault::Pause, Part::Node(Zone::B), ms(8_000)).await;
    assert_eq!(application.take_waits().without_service(ms(50)), ms(0));
    assert_eq!(on_probation(&site.groups("sync").await[0]), [Zone::B]);
}
