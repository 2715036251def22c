//! Clients of several keyspaces in front of a server that works in arrival order, in simulated time.

use super::*;
use bytes::Bytes;
use fulcrum_types::{KeyRange, Level, Mutation, Query, ReadRequest, ScanQuery, WriteOp, WriteRequest};
use std::collections::BTreeMap;

const FLOOD: KeyspaceId = KeyspaceId(1);
const QUIET: KeyspaceId = KeyspaceId(2);
const DEADLINE: Duration = Duration::from_secs(10);
const TICK: Duration = Duration::from_micros(500);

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

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// A server that works in arrival order, behind a link.
#[derive(Clone, Copy, Debug)]
struct Server {
    /// The time for one unit of work.
    unit: Duration,
    round_trip: Duration,
    /// Each request takes up to this much longer, at random.
    jitter: Duration,
}

const NEAR: Server =
    Server { unit: Duration::from_micros(1), round_trip: Duration::from_millis(1), jitter: Duration::ZERO };

/// What a request of the quiet keyspace waits for.
#[derive(Clone, Copy, PartialEq)]
enum Quiet {
    Absent,
    /// It waits behind the flood.
    Queues,
    /// It overtakes the flood, as a read overtakes writes that wait for a disk.
    Overtakes,
    /// It takes up to 90 ms, whatever the flood does.
    Erratic,
}

#[derive(Debug)]
struct Measured {
    /// The longest time that a request of the quiet keyspace has queued.
    worst_delay: Duration,
    /// The part of the server's time that the flood got.
    flood_share: f64,
    /// The requests that wait for the window at the end.
    held: usize,
}

/// Runs a flood whose backlog would take 100 ms, and 10 puts per second in another keyspace. Measures from 3 s to 6 s.
fn simulate(server: Server, (operation, response): &(Operation, u64), quiet: Quiet) -> Measured {
    let service = server.unit * (Work::of(operation).unwrap().cost + response) as u32;
    let mut idle_clients = (server.round_trip + ms(100)).div_duration_f64(service) as usize;
    let mut queue = FairQueue::default();
    let mut running = BTreeMap::new();
    let mut busy_until = Mono(0);
    let mut started = 0_u32;
    let mut measured = Measured { worst_delay: Duration::ZERO, flood_share: 0.0, held: 0 };
    for tick in 0..12_000 {
        let now = Mono(0) + TICK * tick;
        while running.first_key_value().is_some_and(|((done, _), _)| *done <= now) {
            let (_, ticket): (_, Ticket) = running.pop_first().unwrap();
            queue.complete(now, &ticket, Some(Response { cost: *response, node: None }));
            idle_clients += usize::from(ticket.keyspace == FLOOD);
        }

        if quiet != Quiet::Absent && tick % 200 == 0 {
            enqueue(&mut queue, now, QUIET, &puts(1, 100));
        }
        while tick >= 1_000 && idle_clients > 0 {
            enqueue(&mut queue, now, FLOOD, operation);
            idle_clients -= 1;
        }

        while let Some((ticket, ())) = queue.pop(now) {
            started += 1;
            let random = f64::from(started.wrapping_mul(2_654_435_761)) / f64::from(u32::MAX);
            let is_flood = ticket.keyspace == FLOOD;
            busy_until = busy_until.max(now) + service * u32::from(is_flood);
            let served = match quiet {
                Quiet::Overtakes if !is_flood => now,
                Quiet::Erratic if !is_flood => now + ms(90).mul_f64(random),
                _ => busy_until,
            };
            running.insert((served + server.round_trip + server.jitter.mul_f64(random), started), ticket);
            if tick >= 6_000 && is_flood {
                measured.flood_share += service.as_secs_f64() / 3.0;
            } else if tick >= 6_000 {
                measured.worst_delay = measured.worst_delay.max(served.since(ticket.arrived));
            }
        }
    }
    Measured { held: queue.queued(), ..measured }
}

fn enqueue(queue: &mut FairQueue<()>, now: Mono, keyspace: KeyspaceId, operation: &Operation) {
    let ticket = queue.arrive(now, keyspace, operation);
    queue.push(&ticket, DEADLINE, ());
}

fn assert_both_are_served(server: Server, flood: &(Operation, u64)) {
    let alone = simulate(server, flood, Quiet::Absent);
    let shared = simulate(server, flood, Quiet::Queues);
    let case = format!("{server:?}, {:?}: {shared:?}", Work::of(&flood.0));
    assert!(shared.worst_delay <= ms(20), "{case}");
    assert!(shared.flood_share > 0.95 * alone.flood_share, "{case}");
}

#[test]
#[ignore = "slow"]
fn a_flood_keeps_its_rate_and_delays_another_keyspace_by_at_most_20_ms_at_any_distance() {
    for round_trip in [1, 60, 150].map(ms) {
        floods().iter().for_each(|flood| assert_both_are_served(Server { round_trip, ..NEAR }, flood));
    }
}

#[test]
#[ignore = "slow"]
fn a_flood_fills_a_server_that_is_32_times_as_fast() {
    let large_get = (read(Query::get(vec![Bytes::new(); 4096])), 0);
    for round_trip in [1, 150].map(ms) {
        assert_both_are_served(Server { unit: NEAR.unit / 32, round_trip, ..NEAR }, &large_get);
    }
}

#[test]
fn neither_jitter_nor_a_keyspace_that_is_slow_by_itself_starves_a_flood() {
    let far = Server { round_trip: ms(80), jitter: ms(30), ..NEAR };
    for server in [NEAR, far] {
        let measured = simulate(server, &floods()[3], Quiet::Erratic);
        assert!(measured.flood_share > 0.9, "{server:?}: {measured:?}");
    }
}

#[test]
fn a_flood_that_delays_no_other_request_does_not_wait() {
    for quiet in [Quiet::Absent, Quiet::Overtakes] {
        let measured = simulate(NEAR, &floods()[3], quiet);
        assert!(measured.held == 0 && measured.flood_share > 0.98, "{measured:?}");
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
    let first: Vec<_> = (0..50).filter_map(|_| queue.pop(Mono(0))).map(|(_, item)| item).collect();
    let of = |keyspace| Vec::from_iter(first.iter().filter(|item| item.0 == keyspace).map(|item| item.1));
    assert_eq!((of(FLOOD), of(QUIET)), (Vec::from_iter(0..6), Vec::from_iter(0..44)));
}

/// Returns a queue in which the quiet keyspace is in use.
fn shared_queue<T>() -> FairQueue<T> {
    let mut queue = FairQueue::default();
    for time in [0, 1] {
        queue.arrive(Mono(0) + ms(time), QUIET, &puts(1, 0));
    }
    queue
}

#[test]
fn a_request_waits_for_a_window_until_half_of_its_deadline_or_until_the_window_stalls() {
    let mut queue = shared_queue();
    for (number, deadline) in [DEADLINE, ms(100), DEADLINE].into_iter().enumerate() {
        let ticket = queue.arrive(Mono(0) + ms(20), FLOOD, &puts(1000, 0));
        queue.push(&ticket, deadline, number);
    }
    let popped = [20, 69, 70, 169, 170].map(|time| queue.pop(Mono(0) + ms(time)).map(|(_, number)| number));
    assert_eq!(popped, [Some(0), None, Some(1), None, Some(2)]);
}

#[test]
fn the_backlog_of_a_flood_drains_when_another_keyspace_comes_into_use() {
    let mut queue = FairQueue::default();
    let start_all = |queue: &mut FairQueue<()>, now| Vec::from_iter(std::iter::from_fn(|| queue.pop(now)));
    (0..100).for_each(|_| enqueue(&mut queue, Mono(0), FLOOD, &puts(18, 0)));
    let backlog = start_all(&mut queue, Mono(0));
    for time in [1, 2] {
        queue.arrive(Mono(0) + ms(time), QUIET, &puts(1, 0));
    }

    let now = Mono(0) + ms(50);
    (0..100).for_each(|_| enqueue(&mut queue, now, FLOOD, &puts(18, 0)));
    backlog.iter().for_each(|(ticket, ())| queue.complete(now, ticket, None));
    assert_eq!([backlog.len(), start_all(&mut queue, now).len()], [100, 10]);
}

/// Returns how many of 100 batches a router starts at once, if the nodes report these light keyspaces.
fn started_beside(light_at_nodes: &[(KeyspaceId, u64)]) -> usize {
    let mut queue = FairQueue::default();
    queue.set_light_at_nodes(light_at_nodes.iter().copied().collect());
    (0..100).for_each(|_| enqueue(&mut queue, Mono(0), FLOOD, &puts(18, 0)));
    std::iter::from_fn(|| queue.pop(Mono(0) + CLASSIFY_EVERY)).count()
}

#[test]
fn a_router_limits_a_flood_for_a_light_keyspace_of_another_router_but_not_for_itself() {
    assert_eq!(started_beside(&[]), 100);
    assert_eq!(started_beside(&[(FLOOD, 21)]), 100);
    assert_eq!(started_beside(&[(QUIET, 21)]), 10);
    assert_eq!(started_beside(&[(FLOOD, 16), (QUIET, 21)]), 10);
}

#[test]
fn a_router_does_not_limit_a_flood_for_an_equal_one_that_is_spread_over_many_nodes() {
    assert_eq!(started_beside(&[(QUIET, 10_000)]), 100);
}

#[test]
fn a_node_reports_a_keyspace_while_its_requests_are_light_and_in_use() {
    let mut queue = shared_queue();
    (0..100).for_each(|_| enqueue(&mut queue, Mono(0), FLOOD, &puts(18, 0)));
    (0..2).for_each(|_| enqueue(&mut queue, Mono(0) + ms(900), FLOOD, &floods()[5].0));
    enqueue(&mut queue, Mono(0) + ms(900), FLOOD, &puts(18, 0));
    assert_eq!([1_000, 1_100].map(|time| queue.light_keyspace(Mono(0) + ms(time))), [Some((QUIET, 42)), None]);
}

#[test]
fn a_full_window_reopens_in_a_burst_when_it_is_nearly_empty_or_after_8_ms() {
    let mut queue = shared_queue();
    let now = Mono(0) + ms(20);
    let start_all = |queue: &mut FairQueue<()>, now| Vec::from_iter(std::iter::from_fn(|| queue.pop(now)));
    (0..100).for_each(|_| enqueue(&mut queue, now, FLOOD, &puts(18, 0)));

    let first = start_all(&mut queue, now);
    for (ticket, ()) in &first[..9] {
        assert!(queue.pop(now).is_none());
        queue.complete(now, ticket, None);
    }
    let second = start_all(&mut queue, now);
    assert_eq!([first.len(), second.len()], [10, 9]);

    queue.complete(now, &second[0].0, None);
    assert_eq!([7, 8].map(|time| start_all(&mut queue, now + ms(time)).len()), [0, 1]);
}

/// Returns for which part of 10 s a flood that never fills its window may start requests. The quiet keyspace sends a request
/// in each `period`, and gets its response after `latency`. It begins 1 s before the flood.
fn open_share(period: Duration, latency: Duration) -> f64 {
    let mut queue = FairQueue::<()>::default();
    let mut unanswered = VecDeque::new();
    let mut open_ms = 0;
    for millis in 0..11_000 {
        let now = Mono(0) + ms(millis);
        while let Some(ticket) = unanswered.pop_front_if(|ticket: &mut Ticket| now.since(ticket.arrived) >= latency) {
            queue.complete(now, &ticket, Some(Response::default()));
        }
        if u128::from(millis) % period.as_millis() == 0 {
            unanswered.push_back(queue.arrive(now, QUIET, &puts(1, 0)));
        }

        if millis >= 1_000 {
            let mut ticket = queue.arrive(now, FLOOD, &puts(150, 0));
            open_ms += u32::from(queue.start(&mut ticket));
            queue.complete(now, &ticket, None);
        }
    }
    f64::from(open_ms) / 10_000.0
}

#[test]
fn a_flood_waits_while_a_light_request_is_in_flight() {
    let share = open_share(ms(100), ms(5));
    assert!((0.94..0.96).contains(&share), "{share}");
}

#[test]
fn a_light_keyspace_that_is_never_idle_has_precedence_for_a_quarter_of_the_time() {
    let share = open_share(ms(2), ms(5));
    assert!((0.73..0.77).contains(&share), "{share}");
}

#[test]
fn a_distant_keyspace_has_no_precedence() {
    let share = open_share(ms(100), ms(60));
    assert!(share > 0.99, "{share}");
}

#[test]
fn a_request_without_a_response_has_precedence_for_20_ms() {
    let mut queue = shared_queue();
    enqueue(&mut queue, Mono(0) + ms(20), FLOOD, &puts(1000, 0));
    queue.arrive(Mono(0) + ms(30), QUIET, &puts(1, 0));
    assert_eq!([30, 49, 50].map(|time| queue.pop(Mono(0) + ms(time)).is_some()), [false, false, true]);
}

#[test]
fn the_requests_of_a_keyspace_overtake_its_own_scans() {
    let mut queue = shared_queue();
    let now = Mono(0) + ms(20);
    let (scan, _) = &floods()[5];
    (0..100).for_each(|_| enqueue(&mut queue, now, QUIET, scan));
    while queue.pop(now).is_some() {}
    let mut put = queue.arrive(now, QUIET, &puts(1, 0));
    assert!(queue.queued() > 0 && queue.start(&mut put));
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
        enqueue(&mut queue, Mono(0), FLOOD, &puts(1000, 0));
    }
    let started: Vec<_> = std::iter::from_fn(|| queue.pop(Mono(0))).collect();
    assert_eq!(started.len(), 21);
    queue.complete(Mono(0), &started[0].0, Some(Response::default()));
    assert_eq!(std::iter::from_fn(|| queue.pop(Mono(0))).count(), 1);
}
