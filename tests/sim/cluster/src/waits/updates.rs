//! Updates of one key by near and far clients.

use crate::site::{Part, Site, Zone, listing_routers, ms};
use fulcrum_client::{Client, Keyspace, Mode};
use fulcrum_sim_hosts::elapsed;
use fulcrum_types::WriteOutcome;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

fn keyspace_in(zone: Zone) -> Keyspace {
    Client::new(listing_routers(zone)).unwrap().keyspace("k")
}

async fn append_byte(keyspace: &Keyspace) {
    let written = keyspace.update("key", |values| [&values[0].value[..], &b"x"[..]].concat()).await.unwrap();
    assert!(matches!(written.outcome, WriteOutcome::Applied { existed: true, .. }), "{written:?}");
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn near_clients_do_not_starve_the_updates_of_a_far_client() {
    const FAR_UPDATES: usize = 3;
    let site = Site::start(ms(80)).await;
    site.create_in_zone_a("k", Mode::Sync, 1).await;
    let observer = site.observer.keyspace("k");
    observer.put("key", "x").expires_in(ms(600_000)).await.unwrap();
    let before = observer.get("key").await.unwrap().value.unwrap();

    let has_ended = Arc::new(AtomicBool::new(false));
    let near = [has_ended.clone(), has_ended.clone()].map(|has_ended| {
        Part::Clients(Zone::A).host().spawn(async move {
            let keyspace = keyspace_in(Zone::A);
            let mut updates = 0_usize;
            while !has_ended.load(Ordering::Relaxed) {
                append_byte(&keyspace).await;
                updates += 1;
            }
            updates
        })
    });
    let far = Part::Clients(Zone::C).host().spawn(async {
        let keyspace = keyspace_in(Zone::C);
        for _ in 0..FAR_UPDATES {
            let began = elapsed();
            append_byte(&keyspace).await;
            assert!(elapsed() - began < ms(3_000), "a far update took {:?}", elapsed() - began);
        }
    });
    far.await.unwrap();
    has_ended.store(true, Ordering::Relaxed);

    let mut near_updates = 0;
    for client in near {
        near_updates += client.await.unwrap();
    }
    assert!(near_updates > FAR_UPDATES, "the near clients made only {near_updates} updates");
    let after = observer.get("key").await.unwrap().value.unwrap();
    assert_eq!(after.value.len(), before.value.len() + near_updates + FAR_UPDATES);
    assert_eq!(after.expires_at_ms, before.expires_at_ms);
}
