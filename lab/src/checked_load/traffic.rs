//! Random reads and writes of a fixed set of keys.
//!
//! A scenario describes each client as a [`Traffic`]. The client sends its requests through a [`RecordingClient`], so
//! that [`judge`](super::judge) can check the responses afterwards.

use super::{BOUND, ClientRecords, LoadContext, PlacedKey, RecordingClient, sleep_about};
use crate::ycsb::{KeyChooser, KeyDistribution};
use fastrand::Rng;
use fulcrum_client::Keyspace;
use fulcrum_types::{Level, Mode};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// The weights with which a client selects its operations. At least one must be above 0.
#[derive(Clone, Copy, Debug)]
pub struct OperationMix {
    /// Gets.
    pub reads: u32,
    /// Unconditional puts.
    pub puts: u32,
    /// Puts that require the version that the client has seen last.
    pub compare_and_sets: u32,
    /// Unconditional deletes.
    pub deletes: u32,
}

impl OperationMix {
    /// As many reads as puts.
    pub const READS_AND_PUTS: Self = Self { reads: 1, puts: 1, compare_and_sets: 0, deletes: 0 };
    /// Only puts.
    pub const PUTS: Self = Self { reads: 0, ..Self::READS_AND_PUTS };
}

/// When a client sends its next request.
#[derive(Clone, Copy, Debug)]
pub enum Pace {
    /// This long after it has sent the previous request, but not before the response.
    Interval(Duration),
    /// This long after the response.
    Pause(Duration),
    /// A random time after the response.
    RandomPause {
        /// The mean of that time.
        mean: Duration,
        /// The pause after an error. Errors can return immediately, so the client could flood a failing cluster.
        after_error: Duration,
    },
}

/// The requests of a client.
#[derive(Clone, Debug)]
pub struct Traffic {
    keys: Arc<[PlacedKey]>,
    chooser: KeyChooser,
    mix: OperationMix,
    levels: Vec<Level>,
    pace: Pace,
}

impl Traffic {
    /// Describes a client that uses all `keys` equally often, and whose reads are linearizable.
    #[must_use]
    pub fn new(keys: Vec<PlacedKey>, mix: OperationMix, pace: Pace) -> Self {
        let chooser = KeyChooser::new(KeyDistribution::Uniform, keys.len() as u64);
        Self { keys: keys.into(), chooser, mix, levels: vec![Level::Linearizable], pace }
    }

    /// Selects the keys with another distribution.
    #[must_use]
    pub fn with_distribution(self, distribution: KeyDistribution) -> Self {
        Self { chooser: KeyChooser::new(distribution, self.keys.len() as u64), ..self }
    }

    /// Selects one of these levels for each read.
    #[must_use]
    pub fn with_levels(self, levels: &[Level]) -> Self {
        Self { levels: levels.to_vec(), ..self }
    }

    /// Sends requests until the load ends. `number` selects the client's random numbers.
    pub async fn run(self, context: Arc<LoadContext>, keyspace: Keyspace, number: u64) -> ClientRecords {
        let mut rng = context.rng(number);
        let mut client = RecordingClient::new(context.clone(), keyspace);

        // Without an offset, all clients with the same interval would send at the same moments.
        if let Pace::Interval(interval) = self.pace {
            sleep(interval.mul_f64(rng.f64())).await;
        }

        while !context.is_over() {
            let sent = Instant::now();
            let has_succeeded = self.send_request(&mut client, &mut rng).await;
            match self.pace {
                Pace::Interval(interval) => sleep_until(sent + interval).await,
                Pace::Pause(pause) => sleep(pause).await,
                Pace::RandomPause { mean, .. } if has_succeeded => sleep_about(mean, &mut rng).await,
                Pace::RandomPause { after_error, .. } => sleep(after_error).await,
            }
        }
        client.finish()
    }

    /// Sends one random request. Returns false if it has failed.
    async fn send_request(&self, client: &mut RecordingClient, rng: &mut Rng) -> bool {
        let key = &self.keys[self.chooser.choose(rng) as usize];
        let OperationMix { reads, puts, compare_and_sets, deletes } = self.mix;
        let draw = rng.u32(..reads + puts + compare_and_sets + deletes);

        if draw < reads {
            let level = self.levels[rng.usize(..self.levels.len())];
            client.read(key, level).await.is_some()
        } else if draw < reads + puts {
            client.put(key).await.is_some()
        } else if draw < reads + puts + compare_and_sets {
            client.compare_and_set(key).await.is_some()
        } else {
            client.delete(key).await.is_some()
        }
    }
}

/// The consistency levels of an ordered mode, from the strongest to the weakest.
#[must_use]
pub fn levels_of(mode: Mode) -> &'static [Level] {
    const ALL: &[Level] = &[Level::Linearizable, Level::Bounded(BOUND), Level::Session, Level::Eventual];
    if mode.may_lose_writes() { &ALL[1..] } else { ALL }
}
