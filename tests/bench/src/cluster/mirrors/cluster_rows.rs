//! The cost of idle mirrors for the servers, and the share of reads that a mirror serves from memory.

use super::{HOT_PREFIX, KEYSPACE, MAX_STALE};
use crate::cluster::processes::{Processes, ROUTER};
use crate::process::cpu_seconds_of;
use crate::report::Row;
use crate::scenario::{self, FEW_KEYS};
use anyhow::{Context, Result, ensure};
use fulcrum_client::{Client, Config, Mirror, StalenessBasis};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, sleep_until};

/// The prefix of the first 10 keys.
const IDLE_PREFIX: &str = "user00000000000";
const IDLE_MIRRORS: usize = 1_000;
const MIRRORS_PER_CLIENT: usize = 10;
const OPENED_AT_ONCE: usize = 32;
const IDLE_FOR: Duration = Duration::from_secs(4);
const DEADLINE: Duration = Duration::from_secs(30);

const READ_FOR: Duration = Duration::from_secs(8);
const READ_EVERY: Duration = Duration::from_millis(1);
const WRITE_EVERY: Duration = Duration::from_millis(20);
const ROUND_TRIP: Duration = Duration::from_millis(80);
/// The delayed connection holds at most so many reads of its socket.
const CHUNKS_MAX: usize = 1_024;

pub(super) async fn hits(fulcrum: &Processes) -> Result<[Row; 2]> {
    let router = fulcrum.router_address();
    let distant = delayed(router).await?;
    let (near, far, ()) = tokio::try_join!(
        misses("misses, one zone", router),
        misses("misses, router 80 ms away", &distant),
        write_for(&fulcrum.client, READ_FOR + MAX_STALE)
    )?;
    fulcrum.settle().await;
    Ok([near, far])
}

async fn open(client: &Client, prefix: &'static str) -> Result<Mirror> {
    client.keyspace(KEYSPACE).mirror(prefix, MAX_STALE).await.map_err(scenario::annotate)
}

async fn is_hit(mirror: &Mirror, number: u64) -> Result<bool> {
    let got = mirror.get(scenario::key(number)).await.map_err(scenario::annotate)?;
    scenario::check_values(got.value.iter().map(|found| &found.value[..]), 1)?;
    Ok(got.receipt.basis == StalenessBasis::Mirror)
}

/// Writes keys of the mirrors through another client.
async fn write_for(client: &Client, length: Duration) -> Result<()> {
    let (keyspace, until) = (client.keyspace(KEYSPACE), Instant::now() + length);
    while Instant::now() < until {
        scenario::put(&keyspace, fastrand::u64(..FEW_KEYS), scenario::value()).await?;
        sleep(WRITE_EVERY).await;
    }
    Ok(())
}

/// The reads begin at a fixed rate. A caller that waits for each miss would make misses look rare.
async fn misses(name: &str, router: &str) -> Result<Row> {
    let mirror = open(&Client::new(Config::new(router).deadline(DEADLINE))?, HOT_PREFIX).await?;
    let began = Instant::now();
    let mut reads = Vec::new();
    while began.elapsed() < READ_FOR {
        let mirror = mirror.clone();
        reads.push(spawn_local(async move { is_hit(&mirror, fastrand::u64(..FEW_KEYS)).await }));
        sleep_until(began + READ_EVERY * reads.len() as u32).await;
    }

    let (count, mut hits) = (reads.len(), 0);
    for read in reads {
        hits += usize::from(read.await??);
    }
    let percent = 100.0 * (count - hits) as f64 / count as f64;
    Ok(Row::new(name, percent, "%", format!("{hits} of {count} reads from memory")).at_most(0.1))
}

pub(super) async fn idle(fulcrum: &Processes) -> Result<[Row; 2]> {
    let mut mirrors = vec![open(&fulcrum.client, IDLE_PREFIX).await?];
    let [router_before, nodes_before] = busy_cores(fulcrum).await.context("cannot read the CPU times")?;

    let connect = |_| Client::new(Config::new(fulcrum.router_address()).deadline(DEADLINE));
    let clients: Vec<_> = (0..IDLE_MIRRORS / MIRRORS_PER_CLIENT).map(connect).collect::<Result<_, _>>()?;
    let others = clients.iter().cycle().take(IDLE_MIRRORS - 1);
    let opened = stream::iter(others).map(|client| open(client, IDLE_PREFIX)).buffer_unordered(OPENED_AT_ONCE);
    mirrors.extend(opened.try_collect::<Vec<_>>().await.context("cannot open the idle mirrors")?);
    let [router, nodes] = busy_cores(fulcrum).await.context("cannot read the CPU times")?;

    // Mirrors that have stopped following would cost nothing.
    let hits = try_join_all(mirrors.iter().map(|mirror| is_hit(mirror, 0))).await?;
    let current = hits.iter().filter(|is_hit| **is_hit).count();
    ensure!(current > IDLE_MIRRORS / 2, "only {current} of {IDLE_MIRRORS} idle mirrors are current");
    let router_detail = format!("{router_before:.2} with one mirror; {current} were current");
    Ok([
        Row::new("1,000 idle mirrors, router", router, "cores", router_detail).at_most(0.2),
        Row::new("1,000 idle mirrors, nodes", nodes, "cores", format!("{nodes_before:.2} with one mirror")),
    ])
}

/// Returns the cores that the router and that all nodes use, once the loads have ended.
async fn busy_cores(fulcrum: &Processes) -> Option<[f64; 2]> {
    sleep(MAX_STALE / 2).await;
    let router = fulcrum.cluster.pid(ROUTER)?;
    let (before, began) = (cpu_seconds_of(router)?, Instant::now());
    let nodes = fulcrum.busy_cores(IDLE_FOR).await?;
    Some([(cpu_seconds_of(router)? - before) / began.elapsed().as_secs_f64(), nodes])
}

/// Returns an address whose connections reach `target` with a round trip of [`ROUND_TRIP`].
async fn delayed(target: &str) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let (address, target) = (listener.local_addr()?.to_string(), target.to_owned());
    spawn_local(async move {
        while let Ok((client, _)) = listener.accept().await {
            let Ok(server) = TcpStream::connect(&target).await else { continue };
            let _ = (client.set_nodelay(true), server.set_nodelay(true));
            let ((from_client, to_client), (from_server, to_server)) = (client.into_split(), server.into_split());
            spawn_local(pass_late(from_client, to_server));
            spawn_local(pass_late(from_server, to_client));
        }
    });
    Ok(address)
}

async fn pass_late(mut from: OwnedReadHalf, mut to: OwnedWriteHalf) {
    let (sender, mut chunks) = mpsc::channel(CHUNKS_MAX);
    let read = async move {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(count @ 1..) = from.read(&mut buffer).await
            && sender.send((Instant::now() + ROUND_TRIP / 2, buffer[..count].to_vec())).await.is_ok()
        {}
    };
    let write = async move {
        while let Some((due, chunk)) = chunks.recv().await {
            sleep_until(due).await;
            if to.write_all(&chunk).await.is_err() {
                return;
            }
        }
    };
    tokio::join!(read, write);
}
