//! Measures durable puts on three replicas, which fsync before every acknowledgement. The puts are sent as unary calls
//! from 64 callers, and as pipelined requests.

use crate::Plan;
use crate::load::{KeyDraw, Load, Stopwatch, closed_loop};
use crate::metrics::{Fsyncs, fsyncs};
use crate::report::{Bar, Row, median};
use crate::scenario::{self, CALLERS, FEW_KEYS};
use crate::unary::UnaryKeyspace;
use anyhow::{Result, ensure};
use fulcrum_client::{Client, Keyspace, PendingResponse, Pipeline, WriteResult};
use fulcrum_lab::local_cluster::LocalCluster;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

const NODES: u32 = 3;
const WINDOW: usize = 4096;
/// Number of responses to process before new requests are sent. Matches the maximum number of requests in one message.
const REFILL: usize = 256;

pub(crate) async fn run(plan: Plan) -> Result<Vec<Row>> {
    let cluster = scenario::cluster(NODES.into()).await?;
    let client = Client::connect(scenario::config(&cluster)).await?;
    let keyspace = scenario::keyspace(&client, "users", plan.mode, NODES, 8).await?;
    let pipeline = client.pipeline();
    let at_router = UnaryKeyspace::connect(cluster.router_address(), "users").await?;
    let mut rounds = Vec::new();
    for round in 0..=plan.rounds {
        let measured = measure(&cluster, &at_router, &keyspace, &pipeline, plan.round).await?;
        // Discard the first round: it is a warm-up.
        if round > 0 {
            rounds.push(measured);
        }
    }
    Ok(rows(&rounds))
}

struct PutRound {
    unary: Load,
    unary_disk: Fsyncs,
    unary_seconds: f64,
    pipelined: Load,
    pipelined_disk: Fsyncs,
}

async fn measure(
    cluster: &LocalCluster,
    at_router: &UnaryKeyspace,
    keyspace: &Keyspace,
    pipeline: &Pipeline,
    time: Duration,
) -> Result<PutRound> {
    let before = fsyncs(cluster).await?;
    let begun = Instant::now();
    let unary = unary(at_router, CALLERS, time).await?;
    let unary_seconds = begun.elapsed().as_secs_f64();
    let between = fsyncs(cluster).await?;
    let pipelined = pipelined(pipeline, keyspace, time).await?;
    let after = fsyncs(cluster).await?;
    Ok(PutRound {
        unary,
        unary_disk: between.since(before),
        unary_seconds,
        pipelined,
        pipelined_disk: after.since(between),
    })
}

/// Average number of writes per fsync. Every write is stored on all nodes, so it counts once for each node.
fn shared(answered: u64, disk: Fsyncs) -> f64 {
    answered as f64 * f64::from(NODES) / disk.count.max(1.0)
}

fn rows(rounds: &[PutRound]) -> Vec<Row> {
    let each = |figure: fn(&PutRound) -> f64| median(rounds.iter().map(figure).collect());
    let fsync_ms = |disk: Fsyncs| disk.seconds / disk.count.max(1.0) * 1e3;
    vec![
        Row::new(
            "durable put, 3 replicas, 64 callers",
            each(|round| round.unary.per_second),
            "/s",
            format!(
                "p50 {:.0} us, p99 {:.0} us, {:.1} us CPU per request",
                each(|round| round.unary.p50_us),
                each(|round| round.unary.p99_us),
                each(|round| round.unary.cpu_us)
            ),
        ),
        Row::new(
            "  operations per fsync",
            each(|round| shared(round.unary.answered, round.unary_disk)),
            "",
            format!("pipelined {:.1}", each(|round| shared(round.pipelined.answered, round.pipelined_disk))),
        ),
        Row::new(
            "  share of time in fsync",
            each(|round| round.unary_disk.seconds / (f64::from(NODES) * round.unary_seconds)),
            "",
            format!(
                "mean of all nodes; one fsync takes {:.2} ms",
                median(rounds.iter().map(|round| fsync_ms(round.unary_disk)).collect())
            ),
        ),
        Row::new(
            "durable put, pipeline",
            each(|round| round.pipelined.per_second / round.unary.per_second),
            "x unary",
            format!(
                "{:.0}/s, {:.1} us CPU per request",
                each(|round| round.pipelined.per_second),
                each(|round| round.pipelined.cpu_us)
            ),
        )
        .bar(Bar::AtLeast(5.0)),
    ]
}

/// Sends unary puts for random keys.
pub(crate) async fn unary(keyspace: &UnaryKeyspace, callers: usize, time: Duration) -> Result<Load> {
    let value = scenario::value();
    closed_loop(callers, time, |caller| {
        let (keyspace, value, mut draw) = (keyspace.clone(), value.clone(), KeyDraw::new(caller));
        move || keyspace.put(draw.below(FEW_KEYS), value.clone())
    })
    .await
}

pub(crate) async fn pipelined(pipeline: &Pipeline, keyspace: &Keyspace, time: Duration) -> Result<Load> {
    let value = scenario::value();
    let mut pending: VecDeque<PendingResponse<WriteResult>> = VecDeque::with_capacity(WINDOW);
    let mut draw = KeyDraw::new(0);
    let stopwatch = Stopwatch::start();
    let mut answered = 0;
    while stopwatch.elapsed() < time {
        while pending.len() < WINDOW {
            let put = keyspace.put(scenario::key(draw.below(FEW_KEYS)), value.clone());
            pending.push_back(put.submit(pipeline).await?);
        }
        for written in pending.drain(..REFILL) {
            ensure!(written.await?.receipt.durable, "a write is not durable");
            answered += 1;
        }
    }
    for written in pending {
        written.await?;
        answered += 1;
    }
    Ok(stopwatch.stop(answered))
}
