//! A watch that starts after a coordinator has crashed gets the whole transaction, or none of it.

use super::{ClusterView, LastCall, die, write_all_at_once};
use crate::in_process::support::{World, key};
use fulcrum_client::{WatchEvent, WatchEvents};
use fulcrum_types::SlotSet;
use futures::TryStreamExt;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::timeout;

/// Counts the keys of the transaction up to `current_complete`.
async fn count_keys(events: &mut WatchEvents, counted: &mut usize) {
    loop {
        match events.try_next().await.unwrap().unwrap() {
            WatchEvent::Current { row, .. } => *counted += usize::from(row.key.starts_with(b"written/")),
            WatchEvent::Change { .. } => *counted += 1,
            WatchEvent::Progress(_) => {}
            WatchEvent::CurrentComplete => return,
        }
    }
}

/// Resumes a watch that has one half of a committed transaction. The intent of the other half follows further keys.
async fn resume_with_half_of_a_transaction() {
    let world = World::new().await;
    let map = world.map().await;
    let keys = (0..64).map(|number| key("accounts", &format!("written/{number}")));
    let keys = BTreeMap::from_iter(keys.map(|key| (world.group_of(&map, &key), key)));
    let keys = Vec::from_iter(keys.into_values().take(2));
    let accounts = world.client.keyspace("accounts");
    for key in &keys {
        accounts.put(format!("a/{{{}}}", str::from_utf8(&key.what).unwrap()), "1").await.unwrap();
    }

    let mut events = accounts.watch().with_current().events();
    let mut counted = 0;
    count_keys(&mut events, &mut counted).await;
    // The coordinator sends both prepares and one resolve.
    assert!(die(&ClusterView::of(&world).await, &write_all_at_once(&keys), 3, LastCall::Unsent).await);
    timeout(Duration::from_millis(100), count_keys(&mut events, &mut counted)).await.unwrap_err();
    assert_eq!(counted, 1);

    // A router of 0.2.0 has issued such tokens before the last page.
    let mut token = events.token().unwrap();
    token.groups.first_entry().unwrap().get_mut().add_loading("x".into(), SlotSet::EMPTY);
    count_keys(&mut accounts.watch().from(token).events(), &mut counted).await;
    assert_eq!(counted, 2, "the watch has half of a transaction");
}

#[fulcrum_sim_hosts::test]
async fn a_resumed_watch_waits_for_the_unresolved_half_of_a_transaction() {
    resume_with_half_of_a_transaction().await;
}

#[cfg(planted)]
#[fulcrum_sim_hosts::test]
#[should_panic(expected = "half of a transaction")]
async fn the_planted_trust_in_a_resumed_load_is_found() {
    let _active = fulcrum_types::planted::activate("ResumedLoadCountsAsRound");
    resume_with_half_of_a_transaction().await;
}

#[cfg(planted)]
#[fulcrum_sim_hosts::test]
#[should_panic(expected = "half of a transaction")]
async fn the_planted_round_that_waits_for_one_page_is_found() {
    let _active = fulcrum_types::planted::activate("RoundWaitsForOnePage");
    resume_with_half_of_a_transaction().await;
}
