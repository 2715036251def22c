//! Code that all scenarios share: keyspaces, keys and values.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use fulcrum_client::{Client, Error, Keyspace, Mode, Mutation, WriteOp};
use fulcrum_lab::checked_load::{health, spec};
use futures::{StreamExt, TryStreamExt, stream};
use std::ops::Range;
use std::time::Duration;

/// Size of a value in bytes.
pub(crate) const VALUE_BYTES: usize = 100;
/// The value of every key.
pub(crate) const VALUE: [u8; VALUE_BYTES] = [b'v'; VALUE_BYTES];
/// Number of keys in a small keyspace.
pub(crate) const FEW_KEYS: u64 = 10_000;

const BATCH: u64 = 500;
const BATCH_BYTES: u64 = 512 << 10;
const LOADERS: usize = 8;

pub(crate) fn key(number: u64) -> String {
    format!("user{number:012}")
}

/// Returns a key of 16 bytes. The keys of consecutive numbers lie anywhere, so the tables of all checkpoints overlap.
pub(crate) fn scattered_key(number: u64) -> Bytes {
    format!("{:016x}", fastrand::Rng::with_seed(number).u64(..)).into()
}

pub(crate) fn value() -> Bytes {
    Bytes::copy_from_slice(&VALUE)
}

/// Creates a keyspace with fsync `always`, and waits until all its groups serve requests.
pub(crate) async fn keyspace(client: &Client, name: &str, mode: Mode, replicas: u32, groups: u32) -> Result<Keyspace> {
    health::create_keyspaces(client, &[(name.to_owned(), spec(mode, groups, replicas))]).await?;
    Ok(client.keyspace(name))
}

/// Gives the keys with numbers from 0 to `count`, exclusive, the same value.
pub(crate) async fn fill(keyspace: &Keyspace, count: u64, value: Bytes) -> Result<()> {
    write_all(keyspace, 0..count, BATCH, |number| WriteOp::new(key(number), Mutation::put(value.clone()))).await
}

/// Returns the value of a key. Its bytes are pseudorandom, so that compression cannot reduce the work.
fn random_value(number: u64, size: u64) -> Bytes {
    let mut bytes = vec![0; size as usize];
    fastrand::Rng::with_seed(number).fill(&mut bytes);
    bytes.into()
}

/// Writes records of `record_bytes`, each with a [`scattered_key`] and a [`random_value`].
pub(crate) async fn fill_scattered(keyspace: &Keyspace, numbers: Range<u64>, record_bytes: u64) -> Result<()> {
    let size = record_bytes - scattered_key(0).len() as u64;
    let put = |number| WriteOp::new(scattered_key(number), Mutation::put(random_value(number, size)));
    write_all(keyspace, numbers, (BATCH_BYTES / size).clamp(1, BATCH), put).await
}

/// Sends the write of each number, in concurrent batches of `batch` writes.
async fn write_all(keyspace: &Keyspace, numbers: Range<u64>, batch: u64, write: impl Fn(u64) -> WriteOp) -> Result<()> {
    let end = numbers.end;
    let batches = stream::iter(numbers.step_by(batch as usize))
        .map(|first| write_batch(keyspace, (first..end.min(first + batch)).map(&write).collect()));
    batches.buffer_unordered(LOADERS).try_collect().await
}

/// Sends a batch of writes. Repeats it if any write fails.
async fn write_batch(keyspace: &Keyspace, ops: Vec<WriteOp>) -> Result<()> {
    let mut attempts = 0;
    loop {
        let written = keyspace.batch_write(ops.clone()).outcomes().await?;
        let Some(error) = written.items.into_iter().find_map(Result::err) else {
            return Ok(());
        };
        attempts += 1;
        ensure!(attempts < 50, "cannot load the keys after {attempts} attempts: {error}");
        tokio::time::sleep(Duration::from_millis(20 * attempts)).await;
    }
}

/// Reads a key. Fails if its value is missing or has the wrong size.
pub(crate) async fn get(keyspace: &Keyspace, number: u64) -> Result<()> {
    let got = keyspace.get(key(number)).send().await.map_err(annotate)?;
    let found = got.value.map(|value| value.value.len());
    ensure!(found == Some(VALUE_BYTES), "key {number} has no value of {VALUE_BYTES} bytes");
    Ok(())
}

/// Writes a key. Fails if the write is not durable.
pub(crate) async fn put(keyspace: &Keyspace, number: u64, value: Bytes) -> Result<()> {
    let written = keyspace.put(key(number), value).send().await.map_err(annotate)?;
    ensure!(written.receipt.durable, "the write is not durable");
    Ok(())
}

/// Fails unless a read has returned `count` values of the right size.
pub(crate) fn check_values<'a>(values: impl Iterator<Item = &'a [u8]>, count: u64) -> Result<()> {
    let found = values.filter(|value| value.len() == VALUE_BYTES).count() as u64;
    ensure!(found == count, "a read returned {found} values of {VALUE_BYTES} bytes, expected {count}");
    Ok(())
}

/// Parses the value of an account.
pub(crate) fn balance(value: Option<&[u8]>) -> Result<i64> {
    let value = value.context("an account is missing")?;
    Ok(std::str::from_utf8(value)?.parse()?)
}

pub(crate) fn annotate(error: Error) -> anyhow::Error {
    anyhow::anyhow!("{}: {error}", error.code())
}
