//! Clients of different routers contend for one lock.

use super::load::{ROWS, Workload, client_in};
use crate::site::{Zone, ms};
use fulcrum_api::task;
use fulcrum_client::{Lock, Version};
use fulcrum_lab::checked_load::judge::Check;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use tokio::time::sleep;

struct Holders {
    locks: BTreeMap<Zone, Lock>,
    last_token: Option<Version>,
    check: Check,
}

impl Holders {
    /// A response can arrive so late that its lock is already lost. Such a lock promises nothing.
    fn add(&mut self, zone: Zone, lock: Lock) {
        if !lock.is_lost() {
            let token = lock.token();
            let other = self.locks.values().find(|other| !other.is_lost()).map(Lock::token);
            let last = self.last_token.replace(token);
            let is_correct = other.is_none() && last < Some(token);
            self.check.note(is_correct.then_some(()).ok_or(format!("{token:?} after {last:?}, beside {other:?}")));
        }
        self.locks.insert(zone, lock);
    }
}

pub async fn contend(workload: Workload) -> Vec<Check> {
    let check = Check::new("a lock has one holder, and growing tokens", 0, "acquisitions");
    let holders = Mutex::new(Holders { locks: BTreeMap::new(), last_token: None, check });
    task::join_all([Zone::A, Zone::B].map(|zone| take_turns(&workload, zone, &holders))).await;
    vec![holders.into_inner().check]
}

async fn take_turns(workload: &Workload, zone: Zone, holders: &Mutex<Holders>) {
    let keyspace = client_in(zone).keyspace(ROWS);
    while !workload.context.is_over() {
        sleep(ms(100)).await;
        // The default holder has the process id, whose length would change the run.
        let request = keyspace.lock("lock").holder("contender").ttl(ms(5_000));
        let Ok(lock) = request.wait_at_most(ms(2_000)).await else { continue };
        workload.record(format_args!("lock with {:?}", lock.token()));
        holders.lock().add(zone, lock);

        // Some holders need a renewal, which is due after a third of the time to live.
        sleep(ms(if fastrand::u32(..6) == 0 { 2_000 } else { 300 })).await;
        let lock = holders.lock().locks.remove(&zone).unwrap();
        // After a failure, the lock expires.
        let _ = lock.release().await;
    }
}
