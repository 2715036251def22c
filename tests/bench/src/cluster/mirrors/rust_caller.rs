//! The [caller](crate::cluster::packages::caller) in Rust, which is this program with `--caller`. It has only the calls
//! of the scenario `mirrors`.

use super::{HOT_PREFIX, KEYSPACE, MAX_STALE};
use crate::cluster::redis::PlainClient;
use crate::scenario::{self, FEW_KEYS};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use fulcrum_client::{Client, Config, Keyspace, Range};
use futures::TryStreamExt;
use std::time::Duration;
use tokio::time::Instant;

const BATCH: usize = 10;
/// One of this many calls of the mix is a put.
const PUT_EVERY: usize = 20;
/// The number of keys that are drawn before a turn. Drawing a key would cost as much as a hit.
const DRAWS: usize = 100_000;

/// One call on the keys of the mirror.
enum HotCall<'a> {
    Get(&'a Bytes),
    Batch(&'a [Bytes]),
    Put(&'a Bytes),
}

/// Serves the lines of the standard input. The arguments are the system, its address and the number of keys.
pub(crate) fn run(arguments: &[String]) -> Result<()> {
    let [system, address, keys] = arguments else { bail!("a caller needs three arguments") };
    let keys = keys.parse()?;
    // A loop of hits never yields, so the mirror follows its prefix on a second thread.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let one_thread = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for line in std::io::stdin().lines() {
        let line = line?;
        let (name, seconds) = line.split_once(' ').context("a line needs a call and a time")?;
        let length = Duration::from_secs_f64(seconds.parse()?);
        let (count, took) = if system == "fulcrum" {
            runtime.block_on(Box::pin(call_fulcrum(address, keys, name, length)))?
        } else {
            one_thread.block_on(Box::pin(call_redis(address, name, length)))?
        };
        println!("{count} {}", took.as_secs_f64());
    }
    Ok(())
}

async fn call_fulcrum(address: &str, keys: u64, name: &str, length: Duration) -> Result<(usize, Duration)> {
    let records = Client::connect(Config::new(address).deadline(Duration::from_secs(30))).await?.keyspace(KEYSPACE);
    match name {
        "get" => return repeat(length, async |_| scenario::get(&records, 0).await).await,
        "load" => return repeat(length, async |_| load(&records, keys).await).await,
        "scanall" => return repeat(length, async |_| scan_all(&records, keys).await).await,
        _ => {}
    }

    let mirror = records.mirror(HOT_PREFIX, MAX_STALE).await?;
    let call = async |call: HotCall<'_>| match call {
        HotCall::Get(key) => scenario::check_values(mirror.get(key).await?.value.iter().map(|it| &it.value[..]), 1),
        HotCall::Batch(keys) => {
            let items = mirror.batch_get(keys).await?.items;
            scenario::check_values(items.iter().flatten().flatten().map(|it| &it.value[..]), BATCH as u64)
        }
        HotCall::Put(key) => Ok(records.put(key, scenario::value()).await.map(drop)?),
    };
    repeat_hot(name, length, call).await
}

async fn call_redis(address: &str, name: &str, length: Duration) -> Result<(usize, Duration)> {
    let mut client = PlainClient::connect(address).await?;
    let call = async |call: HotCall<'_>| match call {
        HotCall::Get(key) => client.get(key).await,
        HotCall::Batch(keys) => client.get_many(keys).await,
        HotCall::Put(key) => client.put(key).await,
    };
    repeat_hot(name, length, call).await
}

async fn load(records: &Keyspace, keys: u64) -> Result<()> {
    let count = records.mirror("", MAX_STALE).max_bytes(usize::MAX).await?.scan(Range::all()).count().await?;
    ensure!(count == keys, "the mirror has {count} of {keys} keys");
    Ok(())
}

async fn scan_all(records: &Keyspace, keys: u64) -> Result<()> {
    let rows: Vec<_> = records.scan(Range::all()).rows().try_collect().await?;
    scenario::check_values(rows.iter().map(|row| &row.value.value[..]), keys)
}

async fn repeat_hot(
    name: &str,
    length: Duration,
    mut send: impl AsyncFnMut(HotCall<'_>) -> Result<()>,
) -> Result<(usize, Duration)> {
    ensure!(["mirror-get", "mirror-batch", "mirror-mix"].contains(&name), "the caller has no call `{name}`");
    let (is_batch, has_puts) = (name == "mirror-batch", name == "mirror-mix");
    let hot = Vec::from_iter((0..FEW_KEYS).map(|number| Bytes::from(scenario::key(number))));
    let keys = Vec::from_iter((0..DRAWS).map(|_| hot[fastrand::usize(..hot.len())].clone()));
    let call = async |number: usize| {
        let key = &keys[number % DRAWS];
        if is_batch {
            send(HotCall::Batch(&keys[number * BATCH % DRAWS..][..BATCH])).await
        } else if has_puts && number.is_multiple_of(PUT_EVERY) {
            send(HotCall::Put(key)).await
        } else {
            send(HotCall::Get(key)).await
        }
    };
    repeat(length, call).await
}

/// Makes at least one call. Returns the number of calls and their time.
async fn repeat(length: Duration, mut call: impl AsyncFnMut(usize) -> Result<()>) -> Result<(usize, Duration)> {
    let (began, mut count) = (Instant::now(), 0);
    while count == 0 || began.elapsed() < length {
        call(count).await?;
        count += 1;
    }
    Ok((count, began.elapsed()))
}
