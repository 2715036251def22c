//! Scans, batches and pipelined gets of rows that never change. Every level must return them exactly, in every mode.

use super::load::{ROWS, Workload};
use crate::site::ms;
use bytes::Bytes;
use fulcrum_api::task;
use fulcrum_client::{Client, Error, Keyspace, Level, Mutation, Range, WriteOp};
use fulcrum_lab::checked_load::judge::Check;
use futures::TryStreamExt;
use tokio::time::sleep;

const COUNT: usize = 48;

fn key(number: usize) -> Bytes {
    format!("fixed/{number:03}").into()
}

/// Each row has its key as its value.
pub async fn fill(client: &Client) {
    let puts = (0..COUNT).map(|number| WriteOp::new(key(number), Mutation::put(key(number))));
    let written = client.keyspace(ROWS).batch_write(puts.collect::<Vec<_>>()).await.unwrap();
    assert!(written.items.iter().all(Result::is_ok));
}

#[derive(Clone, Copy, Debug)]
enum Read {
    Scan,
    ReverseScan,
    Count,
    Batch,
    Pipeline,
}

pub async fn read(workload: Workload) -> Vec<Check> {
    let mut check = Check::new("scans, batches and pipelines return the fixed rows", 0, "reads");
    let kinds = [Read::Scan, Read::Pipeline, Read::ReverseScan, Read::Batch, Read::Count];

    for kind in kinds.into_iter().cycle().take_while(|_| !workload.context.is_over()) {
        let keyspace = workload.client.keyspace(ROWS);
        let keyspace = if fastrand::bool() { keyspace } else { keyspace.at(Level::Eventual) };
        let first = fastrand::usize(..COUNT / 2);
        let numbers = first..fastrand::usize(first + 2..=COUNT);

        let result = is_correct(&workload.client, &keyspace, kind, numbers.clone()).await;
        let description = format!("{kind:?} of {numbers:?} is correct: {:?}", result.as_ref().map_err(Error::code));
        workload.record(&description);
        if let Ok(is_correct) = result {
            check.note(is_correct.then_some(()).ok_or(description));
        }
        sleep(ms(200)).await;
    }
    vec![check]
}

async fn is_correct(
    client: &Client,
    keyspace: &Keyspace,
    kind: Read,
    numbers: std::ops::Range<usize>,
) -> Result<bool, Error> {
    let scan = keyspace.scan(Range::between(key(numbers.start), key(numbers.end)));
    let keys = Vec::from_iter(numbers.map(key));
    let values: Vec<Bytes> = match kind {
        Read::Count => return Ok(scan.count().await? == keys.len() as u64),
        Read::Scan => scan_in_parts(scan).await?,
        Read::ReverseScan => scan_in_parts(scan.reverse()).await?.into_iter().rev().collect(),
        Read::Batch => {
            let items = keyspace.batch_get(keys.clone()).await?.items;
            let items: Result<Vec<_>, _> = items.into_iter().collect();
            items.map_err(Error::Request)?.into_iter().flatten().map(|found| found.value).collect()
        }
        Read::Pipeline => {
            let pipeline = client.pipeline();
            let mut pending = Vec::new();
            for key in &keys {
                pending.push(keyspace.get(key).submit(&pipeline).await?);
            }
            task::try_join_all(pending).await?.into_iter().filter_map(|read| Some(read.value?.value)).collect()
        }
    };
    Ok(values == keys)
}

/// Continues each part from the token of the previous one, so that faults and splits can come between them.
async fn scan_in_parts(scan: fulcrum_client::Scan) -> Result<Vec<Bytes>, Error> {
    let limit = fastrand::u64(6..30);
    let mut values = Vec::new();
    let mut part = scan.clone();
    while values.len() <= COUNT {
        let pages: Vec<_> = part.limit(limit).pages().try_collect().await?;
        values.extend(pages.iter().flat_map(|page| &page.rows).map(|row| row.value.value.clone()));
        let Some(token) = pages.last().and_then(|page| page.resume.clone()) else { break };
        part = scan.clone().after(token);
    }
    Ok(values)
}
