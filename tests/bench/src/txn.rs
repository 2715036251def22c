//! Measures transactions compared to durable puts in the same keyspace: latency, throughput, and behaviour under
//! contention.
//!
//! There are three replicas and eight groups, with an fsync before every acknowledgement. In each round, the compared
//! operations run one after another. The puts are unary gRPC calls.

mod accounts;
mod contention;

use crate::Plan;
use crate::load::{KeyDraw, Load, closed_loop};
use crate::metrics::{Fsyncs, fsyncs, phases};
use crate::put;
use crate::report::{Bar, Row, median};
use crate::scenario::{self, CALLERS, FEW_KEYS, annotate};
use crate::unary::UnaryKeyspace;
use accounts::{Accounts, Pair};
use anyhow::{Context, Result, ensure};
use fulcrum_client::{Client, Keyspace};
use fulcrum_lab::local_cluster::LocalCluster;
use std::sync::Arc;
use std::time::Duration;

const NODES: u32 = 3;
const GROUPS: u32 = 8;
/// Number of account pairs per caller. A transfer's locks are released shortly after the client receives the response.
/// With a single pair, each transfer would therefore conflict with the same caller's previous transfer.
const PAIRS_EACH: usize = 16;

pub(crate) async fn run(plan: Plan) -> Result<Vec<Row>> {
    let cluster = scenario::cluster(NODES.into()).await?;
    let client = Client::connect(scenario::config(&cluster)).await?;
    let keyspace = scenario::keyspace(&client, "bank", plan.mode, NODES, GROUPS).await?;
    let accounts = Accounts::new(&client, &keyspace);
    let bench = TransactionBench {
        pairs: accounts.open_pairs("pair", CALLERS * PAIRS_EACH).await?.into(),
        at_router: UnaryKeyspace::connect(cluster.router_address(), "bank").await?,
        cluster,
        client,
        keyspace,
        accounts,
    };
    let mut rounds = Vec::new();
    for round in 0..=plan.rounds {
        let measured = bench.measure(plan.round).await?;
        // Discard the first round: it is a warm-up.
        if round > 0 {
            rounds.push(measured);
        }
    }
    let mut rows = rows(&rounds);
    rows.push(bench.phases().await?);
    rows.extend(contention::run(&bench.accounts, plan).await?);
    Ok(rows)
}

struct TransactionBench {
    cluster: LocalCluster,
    client: Client,
    keyspace: Keyspace,
    at_router: UnaryKeyspace,
    accounts: Accounts,
    /// All pairs. Each caller uses [`PAIRS_EACH`] of them.
    pairs: Arc<[Pair]>,
}

struct TransactionRound {
    put: Load,
    put_disk: Fsyncs,
    one: Load,
    one_disk: Fsyncs,
    two: Load,
    two_disk: Fsyncs,
    puts: Load,
    transfers: Load,
    transfers_disk: Fsyncs,
    again: Load,
}

impl TransactionBench {
    async fn measure(&self, time: Duration) -> Result<TransactionRound> {
        let start = fsyncs(&self.cluster).await?;
        let put = self.puts(1, time).await?;
        let after_put = fsyncs(&self.cluster).await?;
        let one = self.one_group(time).await?;
        let after_one = fsyncs(&self.cluster).await?;
        let two = self.two_groups(time).await?;
        let after_two = fsyncs(&self.cluster).await?;
        let puts = self.puts(CALLERS, time).await?;
        let between = fsyncs(&self.cluster).await?;
        let transfers = self.transfers(PAIRS_EACH, time).await?;
        let end = fsyncs(&self.cluster).await?;
        let again = self.transfers(1, time).await?;
        Ok(TransactionRound {
            put,
            put_disk: after_put.since(start),
            one,
            one_disk: after_one.since(after_put),
            two,
            two_disk: after_two.since(after_one),
            puts,
            transfers,
            transfers_disk: end.since(between),
            again,
        })
    }

    async fn puts(&self, callers: usize, time: Duration) -> Result<Load> {
        put::unary(&self.at_router, callers, time).await
    }

    /// Commits one write per transaction.
    async fn one_group(&self, time: Duration) -> Result<Load> {
        let (client, name, value) = (&self.client, self.keyspace.name(), scenario::value());
        closed_loop(1, time, |caller| {
            let (client, name, value, mut draw) =
                (client.clone(), name.to_owned(), value.clone(), KeyDraw::new(caller));
            move || {
                let commit = client.commit();
                let commit = commit.put(&name, scenario::key(draw.below(FEW_KEYS)), value.clone());
                async move {
                    let done = commit.send().await.map_err(annotate)?;
                    ensure!(done.rounds == 1, "a commit in one group took {} rounds, expected 1", done.rounds);
                    Ok(())
                }
            }
        })
        .await
    }

    /// Commits two writes in different groups per transaction. Uses the pairs in turn.
    async fn two_groups(&self, time: Duration) -> Result<Load> {
        let (client, name, value) = (&self.client, self.keyspace.name(), scenario::value());
        closed_loop(1, time, |_| {
            let (client, name, value) = (client.clone(), name.to_owned(), value.clone());
            let (pairs, mut next) = (self.pairs.clone(), 0);
            move || {
                let Pair(from, to) = &pairs[next % pairs.len()];
                next += 1;
                // Each key uses an account name as its partition key (the part in braces), so it falls in the same
                // group as that account.
                let (one, other) = (format!("{{{from}}}beside"), format!("{{{to}}}beside"));
                let commit = client.commit();
                let commit = commit.put(&name, one, value.clone()).put(&name, other, value.clone());
                async move {
                    let done = commit.send().await.map_err(annotate)?;
                    ensure!(done.rounds == 2, "a commit in two groups took {} rounds, expected 2", done.rounds);
                    Ok(())
                }
            }
        })
        .await
    }

    /// Transfers money between the accounts of each caller. Each caller uses `pairs_each` pairs in turn.
    async fn transfers(&self, pairs_each: usize, time: Duration) -> Result<Load> {
        closed_loop(CALLERS, time, |caller| {
            let (accounts, pairs) = (self.accounts.clone(), self.pairs.clone());
            let mut next = 0;
            move || {
                let accounts = accounts.clone();
                let Pair(from, to) = pairs[(caller * PAIRS_EACH + next) % pairs.len()].clone();
                next = (next + 1) % pairs_each;
                async move {
                    let done = accounts.transfer(&from, &to).await?;
                    ensure!(done.rounds == 2, "a transfer took {} rounds, expected 2", done.rounds);
                    Ok(())
                }
            }
        })
        .await
    }

    /// Returns the time spent in each transaction phase, as measured by the coordinator in the router.
    async fn phases(&self) -> Result<Row> {
        let router = self.cluster.router_metrics_address();
        let phases = phases(router.context("the router has no metrics address")?).await?;
        let total = phases.iter().map(|(_, ms)| ms).sum();
        let each = phases.iter().map(|(name, ms)| format!("{name} {ms:.2}"));
        Ok(Row::new("  sum of the coordinator's mean phase times", total, "ms", each.collect::<Vec<_>>().join(", ")))
    }
}

/// Returns the number of fsyncs per response, summed over all nodes.
fn each_cost(load: &Load, disk: Fsyncs) -> f64 {
    disk.count / load.answered.max(1) as f64
}

fn rows(rounds: &[TransactionRound]) -> Vec<Row> {
    let each = |figure: &dyn Fn(&TransactionRound) -> f64| median(rounds.iter().map(figure).collect());
    let latency = |load: fn(&TransactionRound) -> &Load, disk: fn(&TransactionRound) -> Fsyncs| {
        format!(
            "p50 {:.0} us, p99 {:.0} us, {:.1} fsyncs per request on all nodes",
            each(&|round| load(round).p50_us),
            each(&|round| load(round).p99_us),
            each(&|round| each_cost(load(round), disk(round))),
        )
    };
    vec![
        Row::new(
            "durable put, one caller",
            each(&|round| round.put.p50_us),
            "us",
            latency(|round| &round.put, |round| round.put_disk),
        ),
        Row::new(
            "latency of a transaction in one group",
            each(&|round| round.one.p50_us / round.put.p50_us),
            "x put",
            latency(|round| &round.one, |round| round.one_disk),
        )
        .bar(Bar::AtMost(1.3)),
        Row::new(
            "latency of a transaction in two groups",
            each(&|round| round.two.p50_us / round.put.p50_us),
            "x put",
            latency(|round| &round.two, |round| round.two_disk),
        )
        .bar(Bar::AtMost(2.5)),
        Row::new(
            "transfers between two groups, 64 callers",
            each(&|round| round.transfers.per_second / round.puts.per_second),
            "x puts",
            format!(
                "{:.0}/s (puts {:.0}/s), p50 {:.1} ms, p99 {:.1} ms, {:.0} us CPU per transfer (put {:.0}), {:.2} fsyncs per transfer",
                each(&|round| round.transfers.per_second),
                each(&|round| round.puts.per_second),
                each(&|round| round.transfers.p50_us) / 1e3,
                each(&|round| round.transfers.p99_us) / 1e3,
                each(&|round| round.transfers.cpu_us),
                each(&|round| round.puts.cpu_us),
                each(&|round| each_cost(&round.transfers, round.transfers_disk)),
            ),
        )
        .bar(Bar::AtLeast(0.30)),
        Row::new(
            "  same, but one account pair per caller",
            each(&|round| round.again.per_second / round.puts.per_second),
            "x puts",
            format!(
                "{:.0}/s, p50 {:.1} ms, p99 {:.1} ms, {:.0} us CPU per transfer",
                each(&|round| round.again.per_second),
                each(&|round| round.again.p50_us) / 1e3,
                each(&|round| round.again.p99_us) / 1e3,
                each(&|round| round.again.cpu_us),
            ),
        ),
    ]
}
