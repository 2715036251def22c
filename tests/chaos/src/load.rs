//! The workload of a chaos run: clients that send requests continuously and record the responses.
//!
//! There are eight kinds of clients:
//!
//! - *Probes* write one key per group in a tight loop. They measure the time to the first acknowledged write after a
//!   fault, and the longest gap between acknowledged writes.
//! - *Clients* run all operations on a few hot keys of two keyspaces, at every consistency level. Each has a session.
//! - *Tellers* transfer money and read all balances ([`fulcrum_lab::checked_load::bank`]).
//! - *Appenders* read lists and append to them ([`lists`]).
//! - Further clients send batches and scans beside transactions ([`fulcrum_lab::checked_load::whole_reads`]).
//! - In the scenario `random`, clients read from mirrors ([`fulcrum_lab::checked_load::mirrors`]).
//! - With `--zones`, *readers* in each zone send linearizable gets without a session token.
//! - With `--mode leaderless`, further clients replace values and increment counters
//!   ([`fulcrum_lab::checked_load::leaderless`]).
//!
//! Each client waits for a response or its deadline before the next request.
//!
//! All operations are recorded in histories, which are checked after the run. Availability and pauses in writes are
//! computed from the timing of these operations.

pub mod changes;
pub mod lists;
pub mod setup;

use fulcrum_client::Keyspace;
use fulcrum_lab::checked_load::traffic::{OperationMix, Pace, Traffic, levels_of};
use fulcrum_lab::checked_load::{ClientRecords, LoadContext, PlacedKey, RecordingClient, sleep_about};
use fulcrum_types::{Level, Mode};
use std::sync::Arc;
use std::time::Duration;

/// The mean time between two requests of a client.
pub const CLIENT_PAUSE: Duration = Duration::from_millis(12);
const CLIENT_MIX: OperationMix = OperationMix { reads: 50, puts: 30, compare_and_sets: 15, deletes: 5 };
const CLIENT_PACE: Pace = Pace::RandomPause { mean: CLIENT_PAUSE, after_error: Duration::from_millis(40) };
const PROBE_PACE: Pace = Pace::Pause(Duration::from_millis(15));
const READER_PAUSE: Duration = Duration::from_millis(50);

/// A keyspace of a run and its keys.
#[derive(Clone, Debug)]
pub struct LoadKeyspace {
    /// Name of the keyspace.
    pub name: String,
    /// Replication mode.
    pub mode: Mode,
    /// Keys that the clients use.
    pub keys: Vec<PlacedKey>,
    /// Keys that the probes use, one for each group.
    pub probes: Vec<PlacedKey>,
}

/// The requests of a client. Its number selects the level of all its reads.
#[must_use]
pub fn client(keyspace: &LoadKeyspace, number: u64) -> Traffic {
    let levels = levels_of(keyspace.mode);
    Traffic::new(keyspace.keys.clone(), CLIENT_MIX, CLIENT_PACE).with_levels(&[levels[number as usize % levels.len()]])
}

/// The requests of the probe of one group.
#[must_use]
pub fn probe(key: &PlacedKey) -> Traffic {
    Traffic::new(vec![key.clone()], OperationMix::PUTS, PROBE_PACE)
}

/// Sends linearizable gets until the load ends. They have no session token, which could hide a stale backup.
pub async fn read(context: Arc<LoadContext>, keyspace: Keyspace, keys: Vec<PlacedKey>, number: u64) -> ClientRecords {
    let mut rng = context.rng(number);
    let mut records = ClientRecords::default();
    while !context.is_over() {
        let mut client = RecordingClient::for_one_request(context.clone(), keyspace.clone());
        client.read(&keys[rng.usize(..keys.len())], Level::Linearizable).await;
        records.join(client.finish());
        sleep_about(READER_PAUSE, &mut rng).await;
    }
    records
}
