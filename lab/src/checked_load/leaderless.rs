//! Clients of `leaderless` keyspaces, one keyspace for each rule for conflicts. Every client has its own keys, and checks
//! each read at once.

mod siblings;

use super::judge::Check;
use super::{Failures, LoadContext, sleep_about, spec};
use fulcrum_client::{Client, Error, Keyspace, KeyspaceSpec, Level, Mode, Session, SiblingsResult, WriteResult};
use fulcrum_types::{Conflicts, Receipt};
use siblings::{INCREMENTS, ValueLedger, WriteFate, check_counter};
use std::sync::Arc;
use std::time::Duration;

/// The rules for conflicts, in the order of [`keyspaces`].
pub const CONFLICTS: [Conflicts; 3] = [Conflicts::Siblings, Conflicts::LastWriterWins, Conflicts::Counter];
const CLIENTS: u64 = 3;
const KEYS: usize = 8;
/// Deadline of the reads after all faults have ended.
const FINAL_WITHIN: Duration = Duration::from_secs(20);

/// Returns the names and options of the keyspaces.
#[must_use]
pub fn keyspaces(tag: &str, replicas: u32) -> [(String, KeyspaceSpec); 3] {
    CONFLICTS.map(|conflicts| {
        let spec = KeyspaceSpec { conflicts: Some(conflicts.to_string()), ..spec(Mode::Leaderless, 3, replicas) };
        (format!("{conflicts}-{tag}"), spec)
    })
}

/// Returns the clients of the keyspaces that [`keyspaces`] has named. They alternate between the connections.
#[must_use]
pub fn clients(connections: &[Client; 2], names: &[String]) -> Vec<LeaderlessClient> {
    let keyspaces = names.iter().zip(CONFLICTS);
    let all = keyspaces.flat_map(|(name, conflicts)| {
        let numbered = (0..CLIENTS).zip(connections.iter().cycle());
        numbered.map(move |(number, connection)| LeaderlessClient::new(connection.keyspace(name), conflicts, number))
    });
    all.collect()
}

/// One client, with what it knows about its keys.
pub struct LeaderlessClient {
    keyspace: Keyspace,
    conflicts: Conflicts,
    number: u64,
    values: Vec<ValueLedger>,
    /// The increments of each counter.
    counters: Vec<Vec<WriteFate>>,
    /// The result of all reads so far.
    pub check: Check,
    /// The failed requests.
    pub failures: Failures,
}

impl LeaderlessClient {
    /// Creates a client with a new session. Each client of a keyspace needs its own number.
    #[must_use]
    pub fn new(keyspace: Keyspace, conflicts: Conflicts, number: u64) -> Self {
        let guarantee = format!("leaderless, {conflicts}: each write counts once, and none is lost");
        Self {
            keyspace: keyspace.at(Level::Session).in_session(&Session::new()),
            conflicts,
            number,
            values: Vec::new(),
            counters: Vec::new(),
            check: Check::new(&guarantee, 0, "reads"),
            failures: Failures::default(),
        }
    }

    /// Sends requests until the load ends. `pause` is the mean time between two writes.
    pub async fn run(mut self, context: Arc<LoadContext>, pause: Duration) -> Self {
        let mut rng = context.rng(self.number);
        if self.conflicts != Conflicts::Counter {
            self.values.resize_with(KEYS, || ValueLedger::new(self.conflicts == Conflicts::LastWriterWins));
        }
        for turn in (0..).take_while(|_| !context.is_over()) {
            if self.values.is_empty() {
                self.increment().await
            } else {
                self.replace(turn as usize % KEYS, (rng.u64(..8) > 0).then_some(turn)).await
            }
            sleep_about(pause, &mut rng).await;
        }
        self
    }

    /// Checks every key once more, after all faults have ended. A failed read counts as undecided.
    pub async fn read_all(&mut self) {
        self.keyspace = self.keyspace.clone().within(FINAL_WITHIN);
        for place in 0..self.values.len().max(self.counters.len()) {
            self.check.undecided += usize::from(self.read(place).await.is_none());
        }
    }

    fn key(&self, place: usize) -> String {
        format!("client {}/{place}", self.number)
    }

    async fn read(&mut self, place: usize) -> Option<(SiblingsResult, Vec<u64>)> {
        let key = self.key(place);
        let read = self.keyspace.get(&key).siblings().await;
        let read = read.inspect_err(|error| self.failures.note("a leaderless read", error)).ok()?;
        let number = |value: &[u8]| std::str::from_utf8(value).ok()?.parse().ok();
        let seen = read.values.iter().map(|sibling| number(&sibling.value).unwrap_or(u64::MAX));
        let seen: Vec<u64> = seen.collect();
        let verdict = match self.values.get(place) {
            Some(ledger) => ledger.check(&seen),
            None => check_counter(seen.first().map_or(0, |sum| sum.cast_signed()), &self.counters[place]),
        };
        let Receipt { replica, group, achieved, .. } = &read.receipt;
        self.check.note(verdict.map_err(|why| format!("{key}: {why}; {replica} of {group} served it at {achieved}")));
        Some((read, seen))
    }

    async fn replace(&mut self, place: usize, value: Option<u64>) {
        let Some((read, seen)) = self.read(place).await else {
            return;
        };
        let write = match value {
            Some(value) => self.keyspace.put(self.key(place), value.to_string()),
            None => self.keyspace.delete(self.key(place)),
        };
        let written = write.replacing(&read).await.map(|written| written.0);
        let fate = self.fate(written);
        self.values[place].wrote(&seen, value, fate);
    }

    async fn increment(&mut self) {
        if self.counters.last().is_none_or(|sent| sent.len() == INCREMENTS as usize) {
            self.counters.push(Vec::new());
        }
        let place = self.counters.len() - 1;
        let by = 1 << (2 * self.counters[place].len());
        let written = self.keyspace.increment(self.key(place), by).await;
        let fate = self.fate(written);
        self.counters[place].push(fate);
        self.read(place).await;
    }

    fn fate(&mut self, written: Result<WriteResult, Error>) -> WriteFate {
        let Err(error) = written else {
            return WriteFate::Acknowledged;
        };
        self.failures.note("a leaderless write", &error);
        if error.nothing_applied() { WriteFate::Rejected } else { WriteFate::Unknown }
    }
}
