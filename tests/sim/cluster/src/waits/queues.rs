//! The queue of the guide to transactions: its workers take turns, and their read locks do not stop its producer.

use crate::site::{Site, Zone, address_of, ms};
use fulcrum_client::{Client, Config, Error, Mode, Mutation, Range, Transaction, WriteOp};
use fulcrum_sim_hosts::elapsed;
use futures::future::{join_all, pending};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const NAME: &str = "app";
const WORKERS: usize = 16;
/// The jobs of all workers in one measurement. It includes their first conflicts.
const JOBS: usize = 64;

/// What the workers do.
#[derive(Clone, Copy, Debug)]
struct Workload {
    prefix: &'static str,
    is_reverse: bool,
    work: Duration,
    deadline: Duration,
    /// Worker `n` takes its jobs from the queue `n % queues`.
    queues: usize,
}

const GUIDE: Workload = Workload { prefix: "job/", is_reverse: false, work: ms(0), deadline: ms(5_000), queues: 1 };

#[derive(Debug)]
struct Rates {
    jobs_per_second: f64,
    attempts_per_job: f64,
    longest_put: Duration,
}

async fn start(site: Site, mode: Mode) -> Site {
    site.create_in_zone_a(NAME, mode, 4).await;
    site
}

async fn fill(site: &Site, prefix: &str, jobs: usize) {
    let puts = (0..jobs).map(|number| WriteOp::new(format!("{prefix}5{number:04}"), Mutation::put("work")));
    site.observer.keyspace(NAME).batch_write(Vec::from_iter(puts)).await.unwrap();
}

fn client_of(router: SocketAddr, deadline: Duration) -> Client {
    Client::new(Config::new(router.to_string()).deadline(deadline)).unwrap()
}

/// Returns the key of the job.
async fn take_job(t: Transaction, prefix: &str, workload: Workload) -> Result<Vec<u8>, Error> {
    let scan = t.scan(NAME, Range::prefix(prefix)).limit(1);
    let scan = if workload.is_reverse { scan.reverse() } else { scan };
    let (key, _) = scan.await?.pop().expect("the queue never runs empty");
    sleep(workload.work).await;
    t.delete(NAME, key.clone());
    Ok(key.to_vec())
}

/// Runs workers, each with a client of its own, and a producer at the other end of the queue. No call may fail.
async fn measure(site: &Site, routers: &[SocketAddr], workload: Workload, workers: usize) -> Rates {
    let run = fastrand::u64(..);
    let prefixes = Vec::from_iter(
        (0..workload.queues).map(|queue| format!("{}{run}/", workload.prefix.replace('#', &queue.to_string()))),
    );
    join_all(prefixes.iter().map(|prefix| fill(site, prefix, JOBS + WORKERS))).await;
    let taken = RefCell::new(BTreeSet::new());
    let attempts = Cell::new(0);
    let longest_put = Cell::new(Duration::ZERO);

    let work = async |number: usize| {
        let client = client_of(routers[number % routers.len()], workload.deadline);
        let prefix = &prefixes[number % prefixes.len()];
        loop {
            let job = client.transaction(|t| take_job(t, prefix, workload)).await.unwrap();
            attempts.update(|count| count + job.attempts);
            assert!(taken.borrow_mut().insert(job.outcome.unwrap()), "a job was taken twice");
        }
    };
    let produce = async {
        while taken.borrow().len() < JOBS.min(16 * workers) {
            let began = elapsed();
            let key = format!("{}{}{began:?}", prefixes[0], if workload.is_reverse { 1 } else { 9 });
            site.observer.keyspace(NAME).put(key, "work").await.unwrap();
            longest_put.set(longest_put.get().max(elapsed() - began));
            sleep(ms(50)).await;
        }
    };

    let began = elapsed();
    tokio::select! {
        _ = join_all((0..workers).map(&work)) => unreachable!("the workers never end"),
        () = produce => {}
    }
    let jobs = taken.borrow().len() as f64;
    Rates {
        jobs_per_second: jobs / (elapsed() - began).as_secs_f64(),
        attempts_per_job: f64::from(attempts.get()) / jobs,
        longest_put: longest_put.get(),
    }
}

/// Compares 16 workers with one at the last router. Returns the ratio of their rates.
async fn assert_turns(case: &str, site: &Site, routers: &[SocketAddr], workload: Workload) -> f64 {
    let one = measure(site, &routers[routers.len() - 1..], workload, 1).await;
    let all = measure(site, routers, workload, WORKERS).await;
    println!("| {case} | {:.1} | {all:.2?} |", one.jobs_per_second);
    assert!(all.jobs_per_second >= 0.8 * one.jobs_per_second);
    assert!(all.attempts_per_job <= 1.5);
    assert!(all.longest_put <= one.longest_put + ms(100));
    all.jobs_per_second / one.jobs_per_second
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn workers_take_turns_in_one_zone() {
    let site = start(Site::start(ms(0)).await, Mode::Sync).await;
    let routers = Zone::ALL.map(address_of);
    assert_turns("one zone", &site, &routers[..1], GUIDE).await;
    assert_turns("one zone, three routers", &site, &routers, GUIDE).await;
    assert_turns("one zone, in reverse", &site, &routers[..2], Workload { is_reverse: true, ..GUIDE }).await;
    assert_turns("one zone, one group", &site, &routers[..2], Workload { prefix: "{job}/", ..GUIDE }).await;
    assert_turns("one zone, 50 ms of work", &site, &routers[..2], Workload { work: ms(50), ..GUIDE }).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn workers_take_turns_across_regions_in_sync() {
    let site = start(Site::start_in_regions().await, Mode::Sync).await;
    assert_turns("sync, from a", &site, &[address_of(Zone::A)], GUIDE).await;
    assert_turns("sync, from a and b", &site, &[Zone::A, Zone::B].map(address_of), GUIDE).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn workers_take_turns_across_regions_in_raft() {
    let site = start(Site::start_in_regions().await, Mode::Raft).await;
    assert_turns("raft, from a", &site, &[address_of(Zone::A)], GUIDE).await;
    assert_turns("raft, from all zones", &site, &Zone::ALL.map(address_of), GUIDE).await;
}

/// The turns of 16 workers take longer than the default deadline.
#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn far_workers_wait_as_long_as_their_deadline_allows() {
    let site = start(Site::start_in_regions().await, Mode::Sync).await;
    let workload = Workload { deadline: ms(10_000), ..GUIDE };
    assert_turns("sync, from c", &site, &[address_of(Zone::C)], workload).await;
    assert_turns("sync, from all zones", &site, &Zone::ALL.map(address_of), workload).await;
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn several_queues_let_workers_scale() {
    let site = start(Site::start_in_regions().await, Mode::Raft).await;
    let workload = Workload { prefix: "job/{#}/", queues: 8, ..GUIDE };
    assert!(assert_turns("raft, 8 queues", &site, &[address_of(Zone::A)], workload).await >= 5.0);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn workers_take_turns_during_a_split() {
    let site = start(Site::start(ms(0)).await, Mode::Sync).await;
    let routers = [Zone::A, Zone::B].map(address_of);
    let workers = measure(&site, &routers, Workload { work: ms(100), ..GUIDE }, WORKERS);
    let split = async {
        sleep(ms(1_000)).await;
        site.observer.admin().scale_keyspace(NAME, 8).await.unwrap();
    };
    let (rates, ()) = tokio::join!(workers, split);
    println!("{rates:.2?}");
    assert!(site.observer.admin().status(Some(NAME)).await.unwrap().groups.len() > 4);
    assert!(rates.attempts_per_job <= 1.5);
}

#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn the_turn_of_a_dead_worker_ends_within_a_second() {
    let site = start(Site::start(ms(0)).await, Mode::Sync).await;
    fill(&site, "job/", JOBS).await;
    let clients = &[Zone::A, Zone::B, Zone::A, Zone::B].map(|zone| client_of(address_of(zone), GUIDE.deadline));
    let take_one_each = async |work| {
        let take = |t| take_job(t, "job/", Workload { work, ..GUIDE });
        join_all(clients.iter().map(async |client| client.transaction(take).await.unwrap())).await
    };
    for _ in 0..2 {
        take_one_each(ms(300)).await;
    }
    let stall = clients[0].transaction(async |t| {
        take_job(t, "job/", GUIDE).await?;
        pending::<Result<(), Error>>().await
    });
    assert!(timeout(ms(20), stall).await.is_err());

    let began = elapsed();
    take_one_each(ms(0)).await;
    assert!((ms(500)..ms(1_000)).contains(&(elapsed() - began)), "{:?}", elapsed() - began);
}

/// Plain deletes take the first job every 10 ms, so it changes while the read locks of a slow worker are on their way.
#[fulcrum_sim_hosts::test]
#[ignore = "slow"]
async fn read_locks_follow_the_first_job_and_spare_the_producer() {
    let site = start(Site::start_in_regions().await, Mode::Raft).await;
    fill(&site, "job/", 600).await;
    let keyspace = &site.observer.keyspace(NAME);
    let delete = async |number: u64| {
        sleep(ms(10 * number)).await;
        // A delete that meets the locks may miss its deadline.
        let _ = keyspace.delete(format!("job/5{number:04}")).await;
    };
    let produce = async {
        loop {
            timeout(ms(60), keyspace.put("job/9", "work")).await.expect("the producer waits").unwrap();
        }
    };
    let client = client_of(address_of(Zone::A), GUIDE.deadline);
    let work = client.transaction(|t| take_job(t, "job/", Workload { work: ms(300), ..GUIDE }));
    tokio::select! {
        job = work => assert_eq!(job.unwrap().attempts, 3),
        _ = join_all((0..600).map(delete)) => panic!("the worker has starved"),
        () = produce => {}
    }
}
