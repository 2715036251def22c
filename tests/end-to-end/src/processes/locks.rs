//! Ten workers share one lock during a split, a killed router, a pause beyond the time to live, and a failover.
//!
//! Each holder reads a counter, and writes the next number in a transaction whose only check is the fence. If such a
//! transaction committed after the next holder had acquired the lock, two holders would commit the same number.

use crate::processes::support::{ROUTER, TIMEOUT, World, announced, probe};
use fulcrum_client::{Client, Config, Error, Lease, Lock};
use fulcrum_cluster::{KeyspaceOptions, slot_of};
use fulcrum_placement::ring::split_slots;
use fulcrum_test_support::wait::{self, until};
use fulcrum_types::{Mode, SlotSet};
use std::sync::Mutex;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};

const WORKERS: usize = 10;

#[derive(Default)]
struct Shared {
    is_over: AtomicBool,
    /// The next holder takes this flag, and pauses until another worker has the lock.
    should_pause: AtomicBool,
    fenced_out: AtomicU64,
    acquisitions: AtomicU64,
    highest_token: AtomicU64,
    /// The number and the token of each committed transaction.
    commits: Mutex<Vec<(u64, u64)>>,
}

/// Stops the workers, also if the test fails.
struct Stop<'a>(&'a Shared);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.is_over.store(true, SeqCst);
    }
}

impl Shared {
    /// Runs a worker on the current thread, so that blocking the thread also stops its renewals.
    #[tokio::main(flavor = "current_thread")]
    async fn work(&self, config: Config, key: &str) {
        let client = Client::connect(config).await.unwrap();
        let locks = client.keyspace("locks");
        while !self.is_over.load(SeqCst) {
            let earlier = self.highest_token.load(SeqCst);
            let Ok(lock) = tokio::time::timeout(TIMEOUT, locks.lock(key).ttl(Lease::MIN_TTL)).await else {
                continue;
            };
            let lock = lock.unwrap();
            assert!(lock.token().0 > earlier, "token {} follows {earlier}", lock.token().0);
            self.highest_token.fetch_max(lock.token().0, SeqCst);
            self.acquisitions.fetch_add(1, SeqCst);
            // A fault can fail any request. The check of the numbers does not depend on its outcome.
            let _ = self.count(&client, &lock).await;
            let _ = lock.release().await;
        }
    }

    async fn count(&self, client: &Client, lock: &Lock) -> Result<(), Error> {
        let (token, read) = (lock.token().0, client.keyspace("data").get("counter").await?.value);
        let next = read.map_or(0, |read| String::from_utf8_lossy(&read.value).parse::<u64>().unwrap()) + 1;
        let has_paused = self.should_pause.swap(false, SeqCst);
        if has_paused {
            until(wait::TIMEOUT, || self.highest_token.load(SeqCst) > token).expect("the paused holder's lock expires");
            assert!(lock.is_lost(), "the holder knows at once that its lock is lost");
        }
        let is_committed = client.commit().fence(lock).put("data", "counter", next.to_string()).await?.committed();
        assert!(!(is_committed && has_paused), "token {token} committed after the next holder had the lock");
        if is_committed {
            self.commits.lock().unwrap().push((next, token));
        }
        self.fenced_out.fetch_add(u64::from(has_paused), SeqCst);
        Ok(())
    }

    fn await_commits(&self, more: usize, after: &str) {
        let count = || self.commits.lock().unwrap().len();
        // Each commit has its own time limit, so that only a stall fails on a busy machine.
        for wanted in (count() + 1..).take(more) {
            until(wait::TIMEOUT, || count() >= wanted).unwrap_or_else(|| panic!("no progress after {after}"));
        }
    }
}

/// Returns how many clients the routers have woken. Each of them has made one attempt.
fn turns(routers: [&str; 2]) -> u64 {
    let of = |router| {
        let (_, metrics) = probe(router, "/metrics");
        metrics.lines().find_map(|line| line.strip_prefix("fulcrum_router_lock_turns_total ")?.parse::<u64>().ok())
    };
    routers.map(of).into_iter().map(Option::unwrap).sum()
}

/// Returns the group of a lock, and its primary.
fn owner(world: &World, key: &str) -> (u64, u64) {
    let read = || {
        let got: serde_json::Value = serde_json::from_slice(&world.fulcrum(&["get", "locks", key]).stdout).ok()?;
        got["receipt"]["group"].as_u64().zip(got["receipt"]["replica"].as_u64())
    };
    until(wait::TIMEOUT, read).expect("the group has a primary")
}

#[test]
#[ignore = "needs etcd"]
fn tokens_grow_and_no_fenced_transaction_commits_after_the_next_holder_has_the_lock() {
    let mut world = World::new();
    world.start(3);
    let mut other = world.other_router();
    let routers = [world.router_address.clone(), announced(&other, "address")];
    let metrics = [world.metrics(ROUTER).to_owned(), announced(&other, "metrics")];
    for (name, mode) in [("data", "raft"), ("locks", "sync")] {
        world.ok(&["keyspace", "create", name, "--mode", mode, "--groups", "1"]);
    }
    // The lock is in the half that goes to the child.
    let of_child = split_slots(&SlotSet::ALL);
    let partitioning = KeyspaceOptions::of(Mode::Sync, 3).partitioning();
    let mut keys = (0..).map(|n| format!("job{n}"));
    let key = keys.find(|key| of_child.contains(slot_of(key.as_bytes(), partitioning))).unwrap();
    let shared = Shared::default();
    std::thread::scope(|scope| {
        let _stop = Stop(&shared);
        for worker in 0..WORKERS {
            let config = Config::new(&routers[worker % 2]).or(&routers[1 - worker % 2]).deadline(TIMEOUT);
            scope.spawn(|| shared.work(config, &key));
        }
        shared.await_commits(60, "the start");
        let attempts = turns([&metrics[0], &metrics[1]]);
        let acquisitions = shared.acquisitions.load(SeqCst);
        println!("{attempts} attempts for {acquisitions} acquisitions");
        assert!(attempts <= acquisitions + acquisitions / 10, "{attempts} attempts for {acquisitions} acquisitions");

        let (old_group, _) = owner(&world, &key);
        world.ok(&["keyspace", "scale", "locks", "--groups", "2"]);
        assert_ne!(owner(&world, &key).0, old_group, "the child owns the lock");
        shared.await_commits(WORKERS, "the scale");

        other.kill();
        shared.should_pause.store(true, SeqCst);
        until(wait::TIMEOUT, || shared.fenced_out.load(SeqCst) == 1).expect("the paused holder is rejected");
        shared.await_commits(WORKERS, "the kill of a router and the pause");

        let (_, primary) = owner(&world, &key);
        world.kill_node(primary as usize);
        shared.await_commits(2 * WORKERS, "the kill of the primary");
    });
    let mut commits = shared.commits.into_inner().unwrap();
    commits.sort_unstable();
    assert!(commits.is_sorted_by(|a, b| a.0 < b.0 && a.1 < b.1), "numbers and tokens must grow together: {commits:?}");
}
