//! Requests that test single properties of a mode for the trade-off matrix, such as stale reads and conflicts.
//!
//! The `near` client is beside the primary. The `far` client is a round trip of 80 ms away from it.

use crate::lab::workload::{DEADLINE, levels, with_fresh_reads};
use crate::lab::{KEYSPACES, LabError};
use fulcrum_advice::{Advice, Choice};
use fulcrum_api::task;
use fulcrum_client::{Client, Error, Session};
use fulcrum_types::{ErrorAction, Level, Mode, StalenessBasis};
use std::time::Duration;

const LATENCY_TARGET: Duration = Duration::from_millis(20);
const READS_WITH_TARGET: usize = 9;

/// Number of attempts to provoke a stale read. An attempt fails if the machine stalls for 40 ms.
const ATTEMPTS: u32 = 4;

/// A backup gets its read lease within a few round trips, unless the machine is overloaded.
const LEASE_ATTEMPTS: u32 = 30;

/// The routers need a few seconds to count and report enough requests for an advice.
const ADVICE_ATTEMPTS: u32 = 40;
const ADVICE_PAUSE: Duration = Duration::from_millis(500);

/// Returns the cluster's prediction for the present choice of a keyspace, once it covers both clients.
pub(super) async fn prediction(client: &Client, keyspace: &str) -> Result<Choice, LabError> {
    let mut obstacle = None;
    for _ in 0..ADVICE_ATTEMPTS {
        let advice: Advice = serde_json::from_str(&client.admin().advise(keyspace, None).await?)
            .map_err(|error| LabError(format!("cannot decode the advice: {error}")))?;
        if let Some(present) = advice.present().filter(|present| present.latency_ms.len() >= 2) {
            return Ok(present.clone());
        }
        obstacle = advice.obstacle;
        tokio::time::sleep(ADVICE_PAUSE).await;
    }
    Err(LabError(format!("no advice for '{keyspace}': {}", obstacle.as_deref().unwrap_or("a router is silent"))))
}

/// Reads until a backup serves a local read. The first gets only make it request the read lease.
pub(super) async fn await_read_lease(far: &Client, keyspace: &str) -> Result<(), Error> {
    let keyspace = far.keyspace(keyspace).at(Level::Linearizable);
    for _ in 0..LEASE_ATTEMPTS {
        if keyspace.get("item/lease").await?.receipt.basis == StalenessBasis::ReadLease {
            break;
        }
    }
    Ok(())
}

/// Whether the keyspace accepts a transaction.
pub(super) async fn commits_a_transaction(client: &Client, keyspace: &str) -> Result<bool, Error> {
    match client.commit().put(keyspace, "item/debit", "1").put(keyspace, "item/credit", "1").await {
        Err(error) if error.action() == ErrorAction::FixRequest => Ok(false),
        result => Ok(result?.committed()),
    }
}

/// Whether a read by `far` misses a write that `near` has just completed. The commit index needs 40 ms to reach
/// the replica beside `far`.
pub(super) async fn misses_a_write(near: &Client, far: &Client, keyspace: &str, level: Level) -> Result<bool, Error> {
    let writer = near.keyspace(keyspace);
    let mut reader = far.keyspace(keyspace).at(level);
    // A new session would send its first linearizable get to the primary, and thus not test a local read.
    if level != Level::Linearizable {
        reader = reader.in_session(&Session::new());
    }
    for attempt in 0..ATTEMPTS {
        let key = format!("item/{level}/{attempt}");
        writer.put(&key, "new").blind().await?;
        if reader.get(&key).await?.value.is_none() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Tries to write a key in all modes, without reading it first. Ignores failures, because a fault is in effect.
pub(super) async fn write_in_all_modes(client: &Client, key: &str, value: &str) {
    let keyspaces = KEYSPACES.map(|(name, _)| client.keyspace(name).within(DEADLINE));
    task::join_all(keyspaces.each_ref().map(|keyspace| keyspace.put(key, value).blind().send())).await;
}

/// Whether a key has more than one value.
pub(super) async fn has_siblings(client: &Client, keyspace: &str, mode: Mode, key: &str) -> Result<bool, Error> {
    let keyspace = with_fresh_reads(client.keyspace(keyspace), mode);
    Ok(keyspace.get(key).siblings().send().await?.values.len() > 1)
}

/// Returns the most frequent level of reads that accept all levels of the mode and have a latency target.
pub(super) async fn level_within_target(client: &Client, keyspace: &str, mode: Mode) -> Result<Level, Error> {
    let keyspace = client.keyspace(keyspace);
    let offered = levels(mode);

    let mut achieved = Vec::new();
    for _ in 0..READS_WITH_TARGET {
        let get = keyspace.get("item/target").at(offered[0]).latency_target(LATENCY_TARGET);
        let get = offered[1..].iter().fold(get, |get, level| get.or_at(*level));
        achieved.push(get.await?.receipt.achieved);
        tokio::time::sleep(LATENCY_TARGET).await;
    }

    let count = |level: &Level| achieved.iter().filter(|got| *got == level).count();
    Ok(offered.iter().copied().max_by_key(count).unwrap_or(offered[0]))
}
