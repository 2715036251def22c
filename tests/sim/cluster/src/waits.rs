//! How long the application waits beside a fault.
//!
//! A **wait** lasts from the start of a call to the next success. It thus includes failed calls.

mod bulk;
mod continuous_backup;
mod hot_keys;
mod limits;
mod mirrors;
mod moves;
mod planned_changes;
mod probation;
mod queues;
mod ranges;
mod regions;
mod round_trips;
mod routers;
mod sick_nodes;
mod stopped_groups;
mod survival;
mod table;
mod transfers;
mod two_sites;
mod updates;

use crate::site::{Part, Zone, ms};
use fulcrum_client::{Client, Config};
use fulcrum_sim_hosts::elapsed;
use fulcrum_test_load::inserts::Inserter;
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::sleep;

const PAUSE: Duration = ms(100);

/// The waits of one caller.
#[derive(Default)]
struct Caller {
    ended: Vec<Duration>,
    waits_since: Option<Duration>,
    failed_calls: usize,
}

/// An application with two callers. One puts new keys, and the other gets a key at the default level.
struct Application {
    callers: [Arc<Mutex<Caller>>; 2],
    /// Knows the acknowledged puts.
    inserter: Arc<OnceLock<Arc<Inserter>>>,
}

/// The waits of each caller within a period.
struct Waits([Vec<Duration>; 2]);

impl Application {
    /// Starts the application in zone a.
    fn start(config: Config, keyspace: &'static str) -> Self {
        let callers = [Arc::default(), Arc::default()];
        let [writer, reader] = callers.clone();
        let inserter = Arc::new(OnceLock::new());
        let shared = inserter.clone();
        Part::Clients(Zone::A).host().spawn(async move {
            let keyspace = &Client::new(config).unwrap().keyspace(keyspace);
            let new_inserter = if keyspace.name() == "leaderless" { Inserter::blind } else { Inserter::new };
            let inserter = shared.get_or_init(|| new_inserter(keyspace.clone()));
            let put = || async { inserter.insert(format!("{:x}", fastrand::u64(..))).await.is_ok() };
            let get = || async { keyspace.get("key").await.is_ok() };
            tokio::join!(keep_calling(writer, put), keep_calling(reader, get));
        });
        Self { callers, inserter }
    }

    /// Number of calls that have failed since the start.
    fn failed_calls(&self) -> usize {
        self.callers.iter().map(|caller| caller.lock().failed_calls).sum()
    }

    /// Returns the waits since the last call, including those that have not ended.
    fn take_waits(&self) -> Waits {
        Waits(self.callers.each_ref().map(|caller| {
            let mut caller = caller.lock();
            let open = caller.waits_since.map(|since| elapsed() - since);
            let waits = Vec::from_iter(caller.ended.drain(..).chain(open));
            assert!(!waits.is_empty(), "the caller has stopped");
            waits
        }))
    }
}

async fn keep_calling<F: Future<Output = bool>>(caller: Arc<Mutex<Caller>>, call: impl Fn() -> F) {
    loop {
        let began = elapsed();
        caller.lock().waits_since = Some(began);
        while !call().await {
            caller.lock().failed_calls += 1;
            sleep(ms(10)).await;
        }
        caller.lock().waits_since = None;
        caller.lock().ended.push(elapsed() - began);
        sleep(PAUSE).await;
    }
}

impl Waits {
    fn longest(&self) -> Duration {
        self.0.iter().flatten().copied().max().unwrap_or_default()
    }

    /// The sum of the waits that exceed `tolerated`, for the caller that has waited most.
    fn without_service(&self, tolerated: Duration) -> Duration {
        let sums = self.0.iter().map(|waits| waits.iter().filter(|wait| **wait > tolerated).sum());
        sums.max().unwrap_or_default()
    }
}
