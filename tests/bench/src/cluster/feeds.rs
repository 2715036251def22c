//! Measures 64 writers of one feed: appends beside puts of new keys under the same prefix, and beside the peers.

use super::postgres::{self, Postgres};
use super::processes::Processes;
use super::redis::{self, PlainClient, Redis};
use super::sandbox::Sandbox;
use super::{ClusterOptions, in_sandbox};
use crate::Plan;
use crate::report::{Row, median};
use crate::scenario::{self, annotate, key};
use anyhow::{Result, ensure};
use fulcrum_client::{Client, Keyspace, Partition, Range};
use futures::future::try_join_all;
use std::cell::Cell;
use std::time::Duration;
use tokio::time::Instant;

const NODES: u32 = 3;
const GROUPS: u32 = 8;
const WRITERS: usize = 64;
const FEEDS: &str = "feeds";
/// The keyspace of the other write of a transaction, so that it always has two groups.
const RECORDS: &str = "records";
const FEED: (&str, Partition<&str>) = ("posts", Partition("lobby"));
/// An append may take this multiple of a put's time, which is 0.9 of its rate.
const BOUND: f64 = 1.11;

#[derive(Clone, Copy)]
enum Call {
    Append,
    Put,
    CommitWithAppend,
    CommitWithPut,
}

/// Runs the scenario.
pub(crate) fn run(plan: Plan, options: &ClusterOptions) -> Result<Vec<Row>> {
    in_sandbox(async |sandbox| measure(sandbox, plan, options).await)
}

async fn measure(sandbox: &Sandbox, plan: Plan, options: &ClusterOptions) -> Result<Vec<Row>> {
    let fulcrum = Processes::start(sandbox, options, NODES).await?;
    let feeds = scenario::keyspace(&fulcrum.client, FEEDS, plan.mode, NODES, GROUPS).await?;
    scenario::keyspace(&fulcrum.client, RECORDS, plan.mode, NODES, GROUPS).await?;
    let writer = Writer { client: &fulcrum.client, feeds, writes: Cell::new(0) };
    let redis = if options.has_peer("redis") { Redis::start_unsharded(sandbox, 1).await? } else { None };
    let postgres = if options.has_peer("postgres") { Postgres::start(sandbox, 1).await? } else { None };

    let mut rates = [const { Vec::new() }; 4];
    let (mut of_redis, mut of_postgres) = (Vec::new(), Vec::new());
    for _ in 0..plan.rounds {
        for call in [Call::Append, Call::Put, Call::CommitWithAppend, Call::CommitWithPut] {
            rates[call as usize]
                .push(rate(plan.round, vec![call; WRITERS], async |call| writer.write(*call).await).await?);
            fulcrum.settle().await;
        }
        if let Some(url) = redis.as_ref().map(Redis::url) {
            let clients = try_join_all((0..WRITERS).map(|_| PlainClient::connect(&url))).await?;
            of_redis.push(rate(plan.round, clients, async |client| client.append(b"feed").await).await?);
        }
        if let Some(postgres) = &postgres {
            of_postgres.push(postgres.insert_rate(WRITERS, plan.round)?);
        }
    }

    let stored = writer.feeds.scan(Range::prefix(FEED)).count().await?;
    ensure!(stored == writer.writes.get(), "the feed has {stored} rows after {} writes", writer.writes.get());

    let [append, put, commit_with_append, commit_with_put] = rates.map(median);
    let mut rows = vec![
        ratio("append, beside a put", append, put).at_most(BOUND),
        ratio("commit on two groups, beside one with a put", commit_with_append, commit_with_put).at_most(BOUND),
    ];
    match redis {
        Some(redis) => rows.push(ratio(&format!("append, beside XADD of {}", redis.version), append, median(of_redis))),
        None if options.has_peer("redis") => eprintln!("{}", redis::MISSING),
        None => {}
    }
    match postgres.map(|postgres| postgres.query("show server_version")).transpose()? {
        Some(version) => rows.push(ratio(&format!("append, beside INSERT of {version}"), append, median(of_postgres))),
        None if options.has_peer("postgres") => eprintln!("{}", postgres::MISSING),
        None => {}
    }
    Ok(rows)
}

struct Writer<'a> {
    client: &'a Client,
    feeds: Keyspace,
    /// The rows that the feed must have.
    writes: Cell<u64>,
}

impl Writer<'_> {
    async fn write(&self, call: Call) -> Result<()> {
        let number = self.writes.replace(self.writes.get() + 1);
        let new_key = (FEED.0, FEED.1, number.cast_signed());
        let value = scenario::value();
        let written = match call {
            Call::Append => self.feeds.append(FEED, value).await.map(drop),
            Call::Put => self.feeds.put(new_key, value).await.map(drop),
            Call::CommitWithAppend => {
                self.client.commit().append(FEEDS, FEED, &value).put(RECORDS, key(number), value).await.map(drop)
            }
            Call::CommitWithPut => {
                self.client.commit().put(FEEDS, new_key, &value).put(RECORDS, key(number), value).await.map(drop)
            }
        };
        written.map_err(annotate)
    }
}

/// Lets each caller make one call after the other, and returns the calls per second.
async fn rate<T>(time: Duration, callers: Vec<T>, call: impl AsyncFn(&mut T) -> Result<()>) -> Result<f64> {
    let began = Instant::now();
    let repeat = async |mut caller| {
        let mut calls = 0_u32;
        while began.elapsed() < time {
            call(&mut caller).await?;
            calls += 1;
        }
        anyhow::Ok(calls)
    };
    let calls: u32 = try_join_all(callers.into_iter().map(repeat)).await?.into_iter().sum();
    Ok(f64::from(calls) / began.elapsed().as_secs_f64())
}

fn ratio(name: &str, own_rate: f64, other_rate: f64) -> Row {
    Row::new(name, other_rate / own_rate, "times as long", format!("{own_rate:.0}/s; {other_rate:.0}/s"))
}
