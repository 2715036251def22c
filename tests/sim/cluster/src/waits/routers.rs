//! Clients find a good router, behind one address and with a list.

use super::Application;
use crate::site::{Part, SERVICE, Site, Zone, address_of, listing_routers, ms, node_in};
use fulcrum_api::task;
use fulcrum_client::{
    Client, Config, Error, Keyspace, Mode, Mutation, Range, RequestError, WatchEvent, WatchEvents, WriteOp,
};
use fulcrum_lab::fault::{Direction, Fault, Peers};
use fulcrum_sim_hosts::{Host, LinkState, elapsed, set_endpoints};
use fulcrum_test_support::eventually;
use futures::TryStreamExt;
use std::time::Duration;
use tokio::time::{sleep, timeout};

fn behind_balancer() -> Config {
    Config::new(SERVICE.to_string())
}

fn cut_off(router: Zone) -> [(Fault, Part); 3] {
    Zone::ALL.map(|zone| (Fault::Partition(Peers::Node(node_in(zone)), Direction::Both), Part::Router(router)))
}

/// Starts a site with the keyspace `k`. New connections to the Service go to the router of zone a.
async fn start(round_trip: Duration, max_age: Duration) -> Site {
    let site = Site::with_max_age(round_trip, max_age).await;
    site.create_in_zone_a("k", Mode::Sync, 1).await;
    set_endpoints(SERVICE, vec![address_of(Zone::A)]);
    site
}

async fn open_watch(keyspace: &Keyspace) -> WatchEvents {
    let mut events = keyspace.watch().prefix("watched/").events();
    events.try_next().await.unwrap();
    events
}

async fn next_key(events: &mut WatchEvents) -> bytes::Bytes {
    loop {
        if let Some(WatchEvent::Change { change, .. }) = events.try_next().await.unwrap() {
            return change.key;
        }
    }
}

/// The Service needs at least 4 s to remove the router, and its clients then have 10 s.
async fn assert_clients_leave(faults: &[(Fault, Part)]) {
    const LIMIT: Duration = ms(14_000);
    let mut site = start(ms(0), ms(300_000)).await;
    let configs = [behind_balancer(), listing_routers(Zone::A)];
    let applications = configs.clone().map(|config| Application::start(config, "k"));
    let hold_and_watch = |(config, name): (Config, &'static str)| async move {
        // Each has its own client, so that no other call shows it the way.
        let keyspace = || Client::new(config.clone()).unwrap().keyspace("k");
        let lock = keyspace().lock(name).ttl(ms(30_000)).await.unwrap();
        let mut events = open_watch(&keyspace()).await;
        assert_eq!(timeout(LIMIT, next_key(&mut events)).await.unwrap(), "watched/1");
        assert!(timeout(ms(30_000), lock.lost()).await.is_err(), "the lock is lost");
    };
    let holders = configs.into_iter().zip(["one", "two"]).map(hold_and_watch);
    let holders = Vec::from_iter(holders.map(|holder| Part::Clients(Zone::B).host().spawn(holder)));
    sleep(ms(1_000)).await;

    site.start_service(&Zone::ALL);
    for &(fault, part) in faults {
        site.begin(fault, part).await;
    }
    site.observer.keyspace("k").put("watched/1", "v").await.unwrap();
    task::try_join_all(holders).await.unwrap();
    let longest = applications.map(|application| application.take_waits().longest());
    println!("longest waits behind the balancer and with a list: {longest:?}");
    assert!(longest[0] < LIMIT && longest[1] < ms(6_000));
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn calls_watches_and_locks_leave_a_cut_off_router() {
    assert_clients_leave(&cut_off(Zone::A)).await;
}

fn check_items<T>(items: Vec<Result<T, RequestError>>) -> Result<(), Error> {
    items.into_iter().try_for_each(|item| item.map(drop).map_err(Error::Request))
}

/// Makes one call of a kind, with keys of its own in several groups.
async fn call(client: &Client, keyspace: &Keyspace, kind: &str) -> Result<(), Error> {
    let name = keyspace.name();
    let keys = Vec::from_iter((0..8).map(|number| format!("{kind}/{number}")));
    let key = keys[0].as_str();
    let batch =
        |mutation: Mutation| keyspace.batch_write(keys.iter().map(|key| WriteOp::new(key.clone(), mutation.clone())));
    match kind {
        "get" => drop(keyspace.get(key).await?),
        "put" => drop(keyspace.put(key, "1").await?),
        "delete" => drop(keyspace.delete(key).await?),
        "update" => drop(keyspace.update(key, |_| "1").await?),
        "touch" => drop(keyspace.touch(key, ms(60_000)).await?),
        "batch_get" => check_items(keyspace.batch_get(keys.clone()).await?.items)?,
        "batch_put" => check_items(batch(Mutation::put("1")).outcomes().await?.items)?,
        "batch_delete" => check_items(batch(Mutation::Delete).outcomes().await?.items)?,
        "count" => drop(keyspace.scan(Range::all()).count().await?),
        "delete_range" => drop(keyspace.delete_prefix("delete_range/").await?),
        "increment" => drop(keyspace.increment(key, 1).await?),
        "batch_increment" => check_items(batch(Mutation::increment(1)).outcomes().await?.items)?,
        "transaction" | "blind_transaction" => {
            let transaction = client.transaction(async |t| {
                if kind == "transaction" {
                    t.get(name, key).await?;
                }
                keys.iter().for_each(|key| drop(t.increment(name, key.clone(), 1)));
                Ok::<_, Error>(())
            });
            assert!(transaction.await?.committed());
        }
        "snapshot" => drop(client.snapshot([name]).await?.keyspace(name).get(key).await?),
        "try_lock" => drop(keyspace.lock(key).ttl(ms(30_000)).try_lock().await?.unwrap().release().await?),
        "lease" => {
            let lease = keyspace.lease(ms(30_000)).await?;
            lease.put(key, "1").await?;
            lease.release().await?;
        }
        _ => unreachable!("{kind}"),
    }
    Ok(())
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn each_kind_of_call_succeeds_once_if_its_router_is_cut_off_meanwhile() {
    let in_all_modes =
        ["get", "put", "delete", "update", "touch", "batch_get", "batch_put", "batch_delete", "count", "delete_range"];
    let counting = ["increment", "batch_increment", "transaction", "blind_transaction"];
    let ordered = [&in_all_modes[..], &counting, &["snapshot", "try_lock", "lease"]].concat();
    let mut site = Site::start(ms(0)).await;
    site.create_in_zone_a("ordered", Mode::Sync, 2).await;
    site.create_in_zone_a("leaderless", Mode::Leaderless, 2).await;

    // Each call has its own client, so that no other call shows it the way.
    let mut callers = Vec::new();
    for (name, kind) in
        ordered.iter().map(|kind| ("ordered", *kind)).chain(in_all_modes.map(|kind| ("leaderless", kind)))
    {
        let client = Client::new(listing_routers(Zone::A).deadline(ms(30_000))).unwrap();
        let keyspace = client.keyspace(name);
        call(&client, &keyspace, kind).await.unwrap();
        callers.push((client, keyspace, kind));
    }
    for (fault, part) in cut_off(Zone::A) {
        site.begin(fault, part).await;
    }

    let began = elapsed();
    let calls = callers.iter().map(async |(client, keyspace, kind)| {
        let result = call(client, keyspace, kind).await;
        println!("{kind} in {}: {result:?} after {:?}", keyspace.name(), elapsed() - began);
        result.is_ok() && elapsed() - began < ms(6_000)
    });
    assert!(task::join_all(calls).await.into_iter().all(|has_succeeded| has_succeeded));
    for kind in counting {
        let counter = site.observer.keyspace("ordered").get(format!("{kind}/0")).await.unwrap();
        assert_eq!(counter.value.unwrap().value, "2", "{kind}");
    }
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn calls_watches_and_locks_leave_a_frozen_router() {
    assert_clients_leave(&[(Fault::Pause, Part::Router(Zone::A))]).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_wait_for_a_lock_leaves_a_cut_off_router() {
    let mut site = start(ms(0), ms(300_000)).await;
    let held = site.observer.keyspace("k").lock("lock").await.unwrap();
    let keyspace = Client::new(behind_balancer()).unwrap().keyspace("k");
    let cut_off_and_release = async {
        sleep(ms(1_000)).await;
        site.start_service(&Zone::ALL);
        for (fault, part) in cut_off(Zone::A) {
            site.begin(fault, part).await;
        }
        held.release().await.unwrap();
    };
    let (acquired, ()) = tokio::join!(timeout(ms(15_000), keyspace.lock("lock").send()), cut_off_and_release);
    assert!(!acquired.unwrap().unwrap().is_lost());
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_client_returns_to_its_first_router_within_a_minute() {
    let mut site = start(ms(80), ms(300_000)).await;
    let keyspace = Client::new(listing_routers(Zone::C)).unwrap().keyspace("k");
    let is_local = async || keyspace.get("k").await.unwrap().receipt.replica == node_in(Zone::C);
    eventually!("the get is local", is_local().await);

    site.begin(Fault::Drain, Part::Router(Zone::C)).await;
    eventually!("the get is not local", !is_local().await);
    sleep(ms(31_000)).await;
    site.end(Fault::Drain, Part::Router(Zone::C)).await;
    eventually!("the get is local again", is_local().await);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn the_age_of_a_connection_moves_its_client_without_a_failure_or_a_delay() {
    const WRITES: usize = 1_200;
    let _site = start(ms(0), ms(5_000)).await;
    let application = Application::start(behind_balancer(), "k");
    let client = Client::new(behind_balancer()).unwrap();
    let keyspace = client.keyspace("k");
    let lock = keyspace.lock("lock").ttl(ms(5_000)).await.unwrap();
    let mut events = open_watch(&keyspace).await;
    sleep(ms(500)).await;
    let _warm_up = application.take_waits();
    set_endpoints(SERVICE, vec![address_of(Zone::B)]);

    let write = async {
        let pipeline = client.pipeline();
        for round in Vec::from_iter(0..WRITES).chunks(4) {
            let began = elapsed();
            let mut pending = Vec::new();
            for number in round {
                pending.push(keyspace.put(format!("watched/{number}"), "v").submit(&pipeline).await.unwrap());
                sleep(ms(7)).await;
            }
            task::try_join_all(pending).await.unwrap();
            assert!(client.commit().put("k", "in a transaction", "v").await.unwrap().committed());
            assert!(elapsed() - began < ms(40 + 50), "a round needs 40 ms, and took {:?}", elapsed() - began);
        }
        assert!(lock.release().await.unwrap());
    };
    let watch = async {
        for number in 0..WRITES {
            assert_eq!(next_key(&mut events).await, format!("watched/{number}"));
        }
    };
    let (waiter, ..) = tokio::join!(keyspace.lock("lock").send(), write, watch);
    assert!(!waiter.unwrap().is_lost());
    assert!(application.take_waits().longest() < ms(50));
    assert!(Part::Clients(Zone::A).host().connections_to(Part::Router(Zone::B).host()) >= 2);
}

async fn assert_few_connections(faults: &[(Fault, Part)]) {
    let mut site = start(ms(0), ms(300_000)).await;
    let hosts = [Zone::A, Zone::B].map(|zone| Part::Clients(zone).host());
    for (host, config) in hosts.into_iter().zip([behind_balancer(), listing_routers(Zone::A)]) {
        host.spawn(async move {
            let keyspace = Client::new(config).unwrap().keyspace("k");
            loop {
                let _ = tokio::join!(
                    keyspace.put("k", "v").send(),
                    keyspace.get("k").within(ms(300)).send(),
                    sleep(ms(100))
                );
            }
        });
    }
    for &(fault, part) in faults {
        site.begin(fault, part).await;
    }

    sleep(ms(20_000)).await;
    for host in hosts {
        let connections: usize = Zone::ALL.map(|zone| host.connections_to(Part::Router(zone).host())).iter().sum();
        assert!(connections <= 20, "{host:?} has opened {connections} connections in 20 s");
    }
    Client::new(behind_balancer()).unwrap().admin().status(None).await.unwrap();
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_client_connects_at_most_once_per_second_while_all_routers_are_cut_off() {
    assert_few_connections(&Zone::ALL.map(cut_off).concat()).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn a_client_connects_at_most_once_per_second_while_its_keyspace_is_down() {
    assert_few_connections(&[Zone::A, Zone::B].map(|zone| (Fault::Kill, Part::Node(zone)))).await;
}

#[fulcrum_sim_hosts::test]
async fn a_call_keeps_its_key_on_a_new_connection_and_the_next_call_has_a_new_client_id() {
    let _site = start(ms(0), ms(300_000)).await;
    let keyspace = Client::new(behind_balancer()).unwrap().keyspace("k");
    let client_of_increment = async || keyspace.increment("counter", 1).await.unwrap().idempotency.client;
    let first = client_of_increment().await;

    let reset = async {
        sleep(ms(3)).await;
        for state in [LinkState::Rejecting, LinkState::Up] {
            Host::current().set_link_state(Part::Router(Zone::A).host(), state);
        }
    };
    assert_eq!(tokio::join!(client_of_increment(), reset).0, first);
    assert_ne!(client_of_increment().await, first);
    assert_eq!(keyspace.get("counter").await.unwrap().value.unwrap().value, "3");
}
