//! A coordinator crashes after its commit, which then exists only as intents for 1 s.

use super::{ClusterView, LastCall, die, write_all_at_once};
use crate::in_process::mirror_protocol::{Mirror, Puts, now};
use crate::in_process::support::{World, key};
use std::time::Duration;

async fn leave_committed_intents() {
    let world = World::new().await;
    let puts = Puts::default();
    let mut written = Mirror::new(world.cluster.router_address(), "accounts", "written/", &puts);
    let mut other = Mirror::new(world.cluster.router_address(), "accounts", "other/", &Puts::default());
    tokio::join!(written.catch_up(), other.catch_up());

    // The coordinator sends both prepares, and no resolve.
    let keys = [key("accounts", "written/1"), key("stock", "written/1")];
    assert!(die(&ClusterView::of(&world).await, &write_all_at_once(&keys), 2, LastCall::Unsent).await);
    let committed = now();
    puts.add(keys[0].what.clone(), 1);

    let other = async {
        other.catch_up().await;
        assert!(now().since(committed) < Duration::from_millis(900), "an intent delays the mirror of other keys");
    };
    tokio::join!(written.catch_up(), other);
    assert!(now().since(committed) > Duration::from_millis(900), "the intents have not stayed");
}

#[fulcrum_sim_hosts::test]
async fn committed_intents_delay_only_the_mirrors_of_their_keys() {
    leave_committed_intents().await;
}

#[cfg(planted)]
#[fulcrum_sim_hosts::test]
#[should_panic(expected = "covers a missing write")]
async fn the_planted_poll_without_intents_is_found() {
    let _active = fulcrum_types::planted::activate("PollOmitsIntents");
    leave_committed_intents().await;
}

#[cfg(planted)]
#[fulcrum_sim_hosts::test]
#[should_panic(expected = "delays the mirror of other keys")]
async fn the_planted_wait_for_other_intents_is_found() {
    let _active = fulcrum_types::planted::activate("IntentDelaysAllMirrors");
    leave_committed_intents().await;
}
