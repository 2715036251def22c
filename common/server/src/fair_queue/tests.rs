//! Clients of several keyspaces in front of a server that works in arrival order, in simulated time.

use super::*;
use bytes::Bytes;
use fulcrum_types::{KeyRange, Level, Mutation, Query, ReadRequest, ScanQuery, WriteOp, WriteRequest};

const FLOOD: KeyspaceId = KeyspaceId(1);
const QUIET: KeyspaceId = KeyspaceId(2);
const DEADLINE: Duration = Duration::from_secs(10);
const TICK: Duration = Duration::from_micros(100);
/// Time of a request outside the server.
const TRAVEL: Duration = Duration::from_millis(1);
/// The server's time for one unit of work.
const UNIT: Duration = Duration::from_micros(3);

fn puts(count: usize, bytes: usize) -> Operation {
    let op = WriteOp::new("key", Mutation::put(vec![0; bytes]));
    Operation::Write(vec![WriteRequest::new(None, vec![op; count])])
}

fn read(query: Query) -> Operation {
    Operation::Read(ReadRequest::new(Level::Eventual, query))
}

/// A request of each flooding client, and the work of its response.
fn floods() -> [(Operation, u64); 6] {
    let (start, end, limit, max_bytes) = (Bytes::new(), Bytes::new(), 512, 1 << 20);
    [
        (puts(64, 100), 0),
        (puts(1000, 100), 0),
        (puts(1, 1 << 20), 0),
        (read(Query::get(vec![Bytes::new(); 256])), 0),
        (read(Query::get(vec![Bytes::new()])), 512),
        (read(Query::Scan(ScanQuery::new(KeyRange::new(start, end), limit, max_bytes))), 256),
    ]
}

#[derive(Default)]
struct Measured {
    /// Of the quiet keyspace.
    median: Duration,
    /// The part of the server's time that the flood got.
    flood_share: f64,
}

/// Runs 32 flooding clients for 4 s. A quiet client sends a put every 20 ms after the first 0.5 s, so the queue has
/// never seen its latency without the flood. Measures the last 2 s.
fn simulate(flood: Option<&(Operation, u64)>, has_quiet: bool, is_fair: bool) -> Measured {
    let (mut queue, probe) = (FairQueue::default(), puts(1, 100));
    let mut running: VecDeque<(Mono, Ticket, u64, u64)> = VecDeque::new();
    let (mut idle, mut busy_until, mut latencies, mut work) = (32, Mono(0), Vec::new(), 0);
    for tick in 0..40_000 {
        let now = Mono(0) + TICK * tick;
        while let Some((_, ticket, response, total)) = running.pop_front_if(|(done, ..)| *done <= now) {
            queue.complete(now, &ticket, Some(response));
            idle += usize::from(ticket.keyspace == Some(FLOOD));
            match ticket.keyspace {
                _ if tick < 20_000 => {}
                Some(FLOOD) => work += total,
                _ => latencies.push(now.since(ticket.arrived)),
            }
        }
        let flooding = (0..std::mem::take(&mut idle)).filter_map(|_| flood.map(|(op, cost)| (FLOOD, op, *cost)));
        let probing = (has_quiet && tick >= 5_000 && tick % 200 == 0).then_some((QUIET, &probe, 0));
        for (keyspace, operation, response) in flooding.chain(probing) {
            let ticket = queue.arrive(now, keyspace, operation);
            let total = cost::request_cost(operation).unwrap().0 + response;
            queue.push(&ticket, if is_fair { DEADLINE } else { Duration::ZERO }, (ticket, response, total));
        }
        while let Some((ticket, response, total)) = queue.pop(now) {
            busy_until = busy_until.max(now) + UNIT * total as u32;
            running.push_back((busy_until + TRAVEL, ticket, response, total));
        }
    }
    latencies.sort_unstable();
    Measured {
        median: latencies.get(latencies.len() / 2).copied().unwrap_or_default(),
        flood_share: (UNIT * work as u32).as_secs_f64() / 2.0,
    }
}

#[test]
fn a_flood_raises_the_median_latency_of_another_keyspace_at_most_3_times() {
    let calm = simulate(None, true, true).median;
    for (number, flood) in floods().iter().enumerate() {
        let (unpaced, paced) = (simulate(Some(flood), true, false), simulate(Some(flood), true, true));
        assert!(unpaced.median > 10 * calm, "flood {number} is too weak: {:?}", unpaced.median);
        assert!(paced.median <= 3 * calm, "flood {number}: {:?} instead of {calm:?}", paced.median);
        assert!(paced.flood_share > 0.2, "flood {number} got {}", paced.flood_share);
    }
}

#[test]
fn a_lone_keyspace_gets_the_whole_server() {
    for flood in &floods() {
        assert!(simulate(Some(flood), false, true).flood_share > 0.98);
    }
}

#[test]
fn keyspaces_take_turns_by_work_and_keep_their_order() {
    let mut queue = FairQueue::default();
    for (keyspace, count, operation) in [(FLOOD, 10, puts(200, 0)), (QUIET, 100, puts(20, 0))] {
        for number in 0..count {
            let ticket = queue.arrive(Mono(0), keyspace, &operation);
            queue.push(&ticket, DEADLINE, (keyspace, number));
        }
    }
    let first: Vec<_> = (0..50).filter_map(|_| queue.pop(Mono(0))).collect();
    let of = |keyspace| Vec::from_iter(first.iter().filter(|item| item.0 == keyspace).map(|item| item.1));
    assert_eq!((of(FLOOD), of(QUIET)), (Vec::from_iter(0..6), Vec::from_iter(0..44)));
}

#[test]
fn pacing_ends_at_half_of_the_deadline_and_when_the_other_keyspace_is_idle() {
    let (mut queue, at) = (FairQueue::default(), |ms| Mono(0) + Duration::from_millis(ms));
    for ms in [0, 1] {
        queue.arrive(at(ms), QUIET, &puts(1, 0));
    }
    // At the lowest rate, each request takes more than 1 s.
    let large = puts(20, 1 << 20);
    for (number, deadline) in [DEADLINE, Duration::from_millis(200), DEADLINE].into_iter().enumerate() {
        let ticket = queue.arrive(at(20), FLOOD, &large);
        queue.push(&ticket, deadline, number);
    }
    let popped = [20, 119, 120, 990, 1_010].map(|ms| queue.pop(at(ms)));
    assert_eq!(popped, [Some(0), None, Some(1), None, Some(2)]);
}

#[test]
fn a_flood_cannot_take_the_last_places() {
    let mut queue = FairQueue::<()>::default();
    queue.arrive(Mono(0), FLOOD, &puts(1000, 0));
    let is_full = |held| [FLOOD, QUIET].map(|keyspace| queue.is_full(keyspace, held, 800));
    assert_eq!([699, 700, 800].map(is_full), [[false; 2], [true, false], [true; 2]]);
}

#[test]
fn a_lone_keyspace_starts_a_limited_number_of_bulk_writes() {
    let mut queue = FairQueue::default();
    for _ in 0..100 {
        let ticket = queue.arrive(Mono(0), FLOOD, &puts(1000, 0));
        queue.push(&ticket, DEADLINE, ticket);
    }
    let started: Vec<_> = std::iter::from_fn(|| queue.pop(Mono(0))).collect();
    assert_eq!(started.len(), 21);
    queue.complete(Mono(0), &started[0], Some(0));
    assert_eq!(std::iter::from_fn(|| queue.pop(Mono(0))).count(), 1);
}

#[test]
fn a_baseline_that_began_behind_a_backlog_falls_to_the_usual_latency() {
    let (mut pace, mut baseline, mut now) = (Pace::default(), Baseline::default(), Mono(0));
    let mut interval_after = |responses, latency_ms, has_flood| {
        for _ in 0..responses {
            now = now + Duration::from_millis(10);
            pace.is_limiting = true;
            pace.observe(now, &mut baseline, Duration::from_millis(latency_ms), has_flood);
        }
        pace.interval(1_000)
    };
    interval_after(20, 100, false);
    let harmless = interval_after(20, 1, true);
    assert!(interval_after(3, 10, true) > harmless, "the flood keeps its rate");
}

#[test]
fn a_keyspace_shares_the_server_while_another_one_sends_requests() {
    let (mut queue, at) = (FairQueue::<()>::default(), |ms| Mono(0) + Duration::from_millis(ms));
    for ms in [0, 500] {
        queue.arrive(at(ms), QUIET, &puts(1, 0));
    }
    let shared = [(600, QUIET), (600, FLOOD), (1_500, FLOOD)].map(|(ms, keyspace)| queue.is_shared(at(ms), keyspace));
    assert_eq!(shared, [false, true, false]);
}
