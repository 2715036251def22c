//! Compares the checker to a brute-force check on thousands of small random histories, and the reported cycles to an
//! exhaustive list of cycles. Also measures the checker's run time on large histories.

use super::brute_force;
use super::cycles::{self, Cycle};
use super::graph::{Edge, Graph, Kind};
use super::*;
use crate::transactions::{Element, Step, Transaction, TransactionKey};
use bytes::Bytes;
use fastrand::Rng;
use fulcrum_types::{ClientId, KeyspaceId};
use std::collections::{BTreeMap, BTreeSet};

/// The isolation that a simulated store provides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Isolation {
    /// Transactions run one after the other. Each takes effect at one instant between its start and its end.
    Serial,
    /// Each step takes effect at its own instant.
    Unisolated,
    /// Reads see the state at the start of the transaction. Appends take effect at its end.
    Snapshot,
    /// Some reads come from a replica that lags behind.
    Stale,
    /// Some appends are lost, and some failed transactions take effect.
    Careless,
}

const STORES: [Isolation; 5] =
    [Isolation::Serial, Isolation::Unisolated, Isolation::Snapshot, Isolation::Stale, Isolation::Careless];

struct Workload {
    rng: Rng,
    store: Isolation,
    keys: u64,
    steps: u64,
    /// On average, one in every `unknown` transactions has an unknown outcome.
    unknown: u64,
}

type Lists = BTreeMap<u64, Vec<Element>>;

impl Workload {
    fn key(n: u64) -> TransactionKey {
        TransactionKey { keyspace: KeyspaceId(1 + n % 2), key: Bytes::from(format!("key{n}")) }
    }

    /// Runs `count` transactions that start within `span`.
    fn run(&mut self, count: u64, span: u64) -> Vec<Transaction> {
        let mut instants: Vec<(u64, u64, usize)> = Vec::new();
        let mut planned = Vec::new();
        for n in 0..count {
            let begin = self.rng.u64(..span);
            let effect = begin + self.rng.u64(..25);
            let steps: Vec<(u64, bool)> = (0..1 + self.rng.u64(..self.steps))
                .map(|_| (self.rng.u64(..self.keys), self.rng.u64(..2) == 0))
                .collect();
            let place = planned.len();
            match self.store {
                Isolation::Unisolated => instants.extend(steps.iter().map(|_| (begin + self.rng.u64(..25), n, place))),
                _ => instants.push((effect, n, place)),
            }

            let outcome = match self.rng.u64(..10) {
                0 => TransactionOutcome::Failed,
                _ if self.rng.u64(..self.unknown) == 0 => TransactionOutcome::Unknown,
                _ => TransactionOutcome::Committed,
            };
            let returned = (outcome != TransactionOutcome::Unknown).then_some(begin + 25 + self.rng.u64(..20));
            let transaction = Transaction { client: ClientId(n), steps: Vec::new(), invoked: begin, returned, outcome };
            let happens = outcome == TransactionOutcome::Committed
                || outcome == TransactionOutcome::Unknown && self.rng.u64(..2) == 0
                || self.store == Isolation::Careless && self.rng.u64(..8) == 0;
            planned.push((transaction, steps.into_iter(), happens, effect));
        }

        // Execute the planned steps in the order of their instants.
        instants.sort_unstable();
        let mut states: Vec<(u64, Lists)> = vec![(0, Lists::new())];
        let mut element = 0;
        for (now, _, place) in instants {
            let (transaction, steps, happens, _) = &mut planned[place];
            let take = if self.store == Isolation::Unisolated { 1 } else { usize::MAX };
            let mut state = states.last().expect("never empty").1.clone();
            let mut view = self.view(&states, transaction.invoked);
            for (key, appends) in steps.by_ref().take(take) {
                if !appends {
                    let seen = view.get(&key).cloned().unwrap_or_default();
                    transaction.steps.push(Step::Read { key: Self::key(key), seen });
                    continue;
                }
                element += 1;
                let element = Element(element);
                transaction.steps.push(Step::Append { key: Self::key(key), element });
                view.entry(key).or_default().push(element);
                let forgotten = self.store == Isolation::Careless && self.rng.u64(..8) == 0;
                if *happens && !forgotten {
                    state.entry(key).or_default().push(element);
                }
            }

            if states.len() < 2_000 {
                states.push((now, state))
            } else {
                *states.last_mut().expect("never empty") = (now, state)
            }
        }
        planned.into_iter().map(|(transaction, ..)| transaction).collect()
    }

    /// Returns the state that a transaction sees if it started at `begin`.
    fn view(&mut self, states: &[(u64, Lists)], begin: u64) -> Lists {
        let newest = &states[states.len() - 1].1;
        match self.store {
            Isolation::Snapshot => {
                let at = states.partition_point(|(at, _)| *at < begin).saturating_sub(1);
                states[at].1.clone()
            }
            Isolation::Stale => newest.iter().map(|(key, list)| (*key, self.lagging(list))).collect(),
            _ => newest.clone(),
        }
    }

    /// Simulates a read from a lagging replica: one time in three, drops the last one or two elements of `list`.
    fn lagging(&mut self, list: &[Element]) -> Vec<Element> {
        let lag = if self.rng.u64(..3) == 0 { 1 + self.rng.u64(..2) } else { 0 };
        list[..list.len().saturating_sub(usize::try_from(lag).expect("small"))].to_vec()
    }
}

fn small(seed: u64, store: Isolation) -> (Vec<Transaction>, Rng) {
    let mut rng = Rng::with_seed(seed);
    let mut workload = Workload { keys: 1 + rng.u64(..3), steps: 2 + rng.u64(..4), unknown: 5, store, rng };
    let count = 2 + workload.rng.u64(..6);
    let span = [1, 30, 80][workload.rng.usize(..3)];
    (workload.run(count, span), workload.rng)
}

/// Changes a read result or the outcome of one random transaction.
fn mutate(transactions: &mut [Transaction], rng: &mut Rng) {
    let pick = |rng: &mut Rng, len: usize| rng.usize(..len.max(1));
    let at = pick(rng, transactions.len());
    let transaction = &mut transactions[at];
    let step = pick(rng, transaction.steps.len());
    match (transaction.steps.get_mut(step), rng.u64(..6)) {
        (Some(Step::Read { seen, .. }), 0 | 1) => drop(seen.pop()),
        (Some(Step::Read { seen, .. }), 2) => seen.reverse(),
        (Some(Step::Read { seen, .. }), 3) => seen.push(Element(1 + rng.u64(..8))),
        (_, 4) => transaction.outcome = TransactionOutcome::Failed,
        _ => {
            transaction.outcome = TransactionOutcome::Committed;
            transaction.returned.get_or_insert(transaction.invoked + 5);
        }
    }
}

fn described(history: &TransactionHistory, report: &Report) -> String {
    let found: Vec<String> = report.violations.iter().map(|v| history.describe(v)).collect();
    let all: Vec<String> = history.transactions().iter().map(ToString::to_string).collect();
    format!("{}\nof\n{}", found.join("\n"), all.join("\n"))
}

#[test]
#[ignore = "slow"]
fn histories_of_a_serial_store_pass() {
    for seed in 0..10_000 {
        let history: TransactionHistory = small(seed, Isolation::Serial).0.into_iter().collect();
        let report = check(&history);
        assert_eq!(report.verdict(), Verdict::Serializable, "seed {seed}: {}", described(&history, &report));
    }
}

/// Returns the number of incorrect histories, and how often each anomaly was found.
fn compare_with_definition(seeds: u64) -> (usize, BTreeMap<&'static str, usize>) {
    let mut found: BTreeMap<&str, usize> = BTreeMap::new();
    let mut wrong = 0;
    for seed in 0..seeds {
        let store = STORES[usize::try_from(seed % 5).expect("small")];
        let (mut transactions, mut rng) = small(seed, store);
        if store == Isolation::Serial || rng.u64(..2) == 0 {
            mutate(&mut transactions, &mut rng);
        }

        let expected = brute_force::is_strictly_serializable(&transactions);
        let history: TransactionHistory = transactions.into_iter().collect();
        let report = check(&history);
        let passes = report.verdict() == Verdict::Serializable;
        assert_eq!(passes, report.counts.is_empty(), "seed {seed} ({store:?})");
        assert_eq!(passes, expected, "seed {seed} ({store:?}): {}", described(&history, &report));
        wrong += usize::from(!expected);
        for violation in &report.violations {
            *found.entry(violation.property).or_default() += 1;
        }
    }
    (wrong, found)
}

#[test]
#[ignore = "long search"]
fn long_search_the_checker_agrees_with_the_definition() {
    let (wrong, found) = compare_with_definition(30_000);
    assert!((8_000..25_000).contains(&wrong), "{wrong} histories were incorrect");
    for anomaly in Anomaly::ALL {
        assert!(found.contains_key(anomaly.name()), "no {} in {found:?}", anomaly.name());
    }
}

#[test]
fn the_checker_agrees_with_the_definition_in_a_few_seeds() {
    let (wrong, _) = compare_with_definition(1_500);
    assert!((400..1_250).contains(&wrong), "{wrong} histories were incorrect");
}

/// Returns all simple cycles of dependencies, by trying all paths.
fn all_cycles(graph: &Graph) -> Vec<Vec<Edge>> {
    fn walk(graph: &Graph, way: &mut Vec<Edge>, start: usize, found: &mut Vec<Vec<Edge>>) {
        let node = way.last().map_or(start, |e| e.to);
        for edge in graph.out(node).map(|at| graph.edges[at]) {
            let passed = way.iter().any(|e| e.from == edge.to);
            way.push(edge);
            if edge.to == start {
                found.push(way.clone());
            } else if edge.to > start && !passed {
                walk(graph, way, start, found);
            }
            way.pop();
        }
    }
    let mut found = Vec::new();
    for start in 0..graph.nodes() {
        walk(graph, &mut Vec::new(), start, &mut found);
    }
    found
}

/// Ranks anomalies by the kinds of edges that they need. The simplest comes first.
fn rank(anomaly: Anomaly) -> usize {
    match anomaly {
        Anomaly::DirtyWrite => 0,
        Anomaly::CircularInformationFlow => 1,
        Anomaly::LostUpdate | Anomaly::ReadSkew => 2,
        Anomaly::LongFork => 3,
        _ => 4,
    }
}

/// Returns the ranks of the simplest cycles that occurred.
fn check_cycles(seeds: u64) -> BTreeSet<usize> {
    let mut ranks = BTreeSet::new();
    for seed in 0..seeds {
        let store = STORES[1 + usize::try_from(seed % 3).expect("small")];
        let history: TransactionHistory = small(seed, store).0.into_iter().collect();
        let transactions = history.transactions();
        let mut findings = Findings::default();
        let views = Views::of(transactions, &mut findings);
        let orders = order::orders(&views, &mut findings);
        let graph = Graph::of(transactions.len(), &orders);
        let found = cycles::find(&graph, transactions);
        for cycle in &found.cycles {
            assert_is_cycle(cycle, &graph, transactions);
        }
        let dependencies = found.cycles.iter().filter(|c| c.anomaly != Anomaly::RealTime);
        let simplest = dependencies.map(|c| rank(c.anomaly)).min();
        let all = all_cycles(&graph);
        let expected = all.iter().map(|edges| rank(cycles::classify(edges))).min();
        assert_eq!(simplest, expected, "seed {seed} ({store:?}): {:?}", found.cycles);
        ranks.extend(simplest);
    }
    ranks
}

#[test]
#[ignore = "long search"]
fn long_search_reported_cycles_exist_and_are_of_the_simplest_kind() {
    assert_eq!(check_cycles(20_000), (0..=4).collect());
}

#[test]
fn reported_cycles_exist_and_are_of_the_simplest_kind_in_a_few_seeds() {
    assert!(check_cycles(1_000).len() >= 3);
}

fn assert_is_cycle(cycle: &Cycle, graph: &Graph, transactions: &[Transaction]) {
    for pair in cycle.edges.windows(2) {
        assert_eq!(pair[0].to, pair[1].from, "{cycle:?}");
    }
    let first = cycle.edges[0];
    let last = cycle.edges[cycle.edges.len() - 1];
    match cycle.anomaly {
        Anomaly::RealTime => assert!(transactions[last.to].precedes(&transactions[first.from]), "{cycle:?}"),
        _ => assert_eq!(last.to, first.from, "{cycle:?}"),
    }
    let from: BTreeSet<usize> = cycle.edges.iter().map(|e| e.from).collect();
    assert_eq!(from.len(), cycle.edges.len(), "the cycle visits a transaction twice: {cycle:?}");
    for edge in &cycle.edges {
        let through_hub = edge.kind == Kind::Rw && edge.to < graph.transactions;
        let direct = graph.edges.contains(edge);
        let half =
            |e: &&Edge| e.from == edge.from && e.kind == Kind::Rw && e.key == edge.key && e.to >= graph.transactions;
        assert!(direct || through_hub && graph.edges.iter().any(|e| half(&e)), "{edge:?} in {cycle:?}");
    }
}

/// Generates `count` transactions of a simulated serial store. The set of keys changes every `list` transactions, so
/// that lists stay short. About `open` transactions overlap at any time.
fn large(count: u64, list: u64, open: u64) -> Vec<Transaction> {
    let mut rng = Rng::with_seed(7);
    let mut state = Lists::new();
    let mut transactions = Vec::new();
    let mut element = 0;
    for n in 0..count {
        // One transaction takes effect every 100 ns. Each overlaps other transactions.
        let effect = 10_000 + n * 100;
        let outcome = match rng.u64(..100) {
            0 => TransactionOutcome::Unknown,
            1 | 2 => TransactionOutcome::Failed,
            _ => TransactionOutcome::Committed,
        };
        let happens =
            outcome == TransactionOutcome::Committed || outcome == TransactionOutcome::Unknown && rng.u64(..2) == 0;

        let mut steps = Vec::new();
        for _ in 0..1 + rng.u64(..4) {
            let number = n / list * 10 + rng.u64(..10);
            let key = Workload::key(number);
            let list = state.entry(number).or_default();
            let touched = steps.iter().any(|s: &Step| *s.key() == key);
            if rng.u64(..2) == 0 && !touched {
                steps.push(Step::Read { key, seen: list.clone() })
            } else {
                element += 1;
                steps.push(Step::Append { key, element: Element(element) });
                if happens {
                    list.push(Element(element));
                }
            }
        }

        let end = effect + 1 + rng.u64(..open * 100);
        transactions.push(Transaction {
            client: ClientId(n % 64),
            steps,
            invoked: effect - rng.u64(..open * 100),
            returned: (outcome != TransactionOutcome::Unknown).then_some(end),
            outcome,
        });
    }
    transactions
}

/// Limit of the CPU time of one check. A check normally takes at most 1 s. A quadratic algorithm would far exceed it.
const BOUND: std::time::Duration = std::time::Duration::from_secs(5);

fn timed(transactions: Vec<Transaction>) -> Report {
    let history: TransactionHistory = transactions.into_iter().collect();
    let (report, took) = crate::testing::with_cpu_time(|| check(&history));
    println!("{} transactions, {} edges: {took:?}", report.transactions, report.edges);
    assert!(took < BOUND, "the check took {took:?}");
    report
}

#[test]
#[ignore = "long search"]
fn long_search_fifty_thousand_transactions_are_checked_within_5_s() {
    let report = timed(large(50_000, 500, 30));
    assert_eq!(report.verdict(), Verdict::Serializable);
    assert!(report.transactions > 48_000 && report.observed_unknown > 100);
}

#[test]
#[ignore = "long search"]
fn long_search_one_wrong_response_among_fifty_thousand_transactions_is_found() {
    let mut transactions = large(50_000, 500, 30);
    let newest = transactions.iter_mut().skip(25_000).flat_map(|t| &mut t.steps).find_map(|step| match step {
        Step::Read { seen, .. } if seen.len() > 30 => Some(seen),
        _ => None,
    });
    newest.expect("there are long lists").truncate(3);
    let report = timed(transactions);
    assert!(!report.violations.is_empty());
}

#[test]
#[ignore = "long search"]
fn long_search_a_history_with_one_large_component_is_checked_within_5_s() {
    let mut transactions = large(50_000, 500, 30);
    // Shorten every hundredth read. This creates thousands of connected cycles.
    let reads = transactions.iter_mut().flat_map(|t| &mut t.steps).filter_map(|step| match step {
        Step::Read { seen, .. } if seen.len() > 4 => Some(seen),
        _ => None,
    });
    for seen in reads.step_by(100) {
        seen.truncate(seen.len() / 2);
    }
    for transaction in &mut transactions {
        // Every transaction reads one shared key as empty, and every tenth also appends to it. The resulting rw edges
        // create one large strongly connected component.
        let key = Workload::key(u64::MAX);
        transaction.steps.push(Step::Read { key, seen: Vec::new() });
    }
    for (n, transaction) in transactions.iter_mut().enumerate().step_by(10) {
        let element = Element(10_000_000 + n as u64);
        let key = Workload::key(u64::MAX);
        transaction.steps.push(Step::Append { key, element });
    }
    let report = timed(transactions);
    assert!(report.counts.len() > 1, "{:?}", report.counts);
}
