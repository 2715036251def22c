//! The workload of a chaos run: clients that send requests continuously and record the responses.
//!
//! There are five kinds of clients:
//!
//! - *Probes* write one key per group in a tight loop. They measure the time to the first acknowledged write after a
//!   fault, and the longest gap between acknowledged writes.
//! - *Clients* run all operations on a few hot keys of two keyspaces, at every consistency level. Each has a session.
//! - *Tellers* transfer money and read all balances ([`bank`]).
//! - *Appenders* read lists and append to them ([`lists`]).
//! - With `--mode leaderless`, further clients replace values and increment counters ([`leaderless`]).
//!
//! Each client waits for a response or its deadline before the next request.
//!
//! All operations are recorded in histories, which are checked after the run. Availability and pauses in writes are
//! computed from the timing of these operations ([`Sample`]).

pub mod bank;
pub mod changes;
mod client;
mod failures;
pub mod leaderless;
pub mod lists;
mod probe;
pub mod setup;

pub use client::client;
pub use failures::Failures;
pub use probe::probe;

use bytes::Bytes;
use fulcrum_api::clock::{Clock, SystemClock};
use fulcrum_checker::{Call, ClientLog, Condition, Facts, History, Outcome, Seen, ValueId};
use fulcrum_client::{Error, GetResult, Keyspace, RequestError, Session, WriteResult};
use fulcrum_types::{ClientId, GroupId, Index, Level, Mode, NodeId, Version, Versioned};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Time limit for one operation, including all retries.
pub const DEADLINE: Duration = Duration::from_secs(1);
/// Staleness bound of bounded reads.
pub const BOUND: Duration = Duration::from_millis(500);

/// Current time in nanoseconds, on the clock that all clients share.
#[must_use]
pub fn now() -> u64 {
    SystemClock.now().mono.0
}

/// Converts a duration to nanoseconds.
#[must_use]
pub fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// A key and its group.
#[derive(Clone, Debug)]
pub struct PlacedKey {
    /// The key.
    pub key: Bytes,
    /// The key's group.
    pub group: GroupId,
}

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

/// State that all clients share.
pub struct LoadContext {
    /// Seed of the run.
    pub seed: u64,
    /// Start time of the run.
    began: u64,
    /// Set when the load ends.
    pub over: AtomicBool,
    /// Number of finished operations, including failed ones.
    pub ended: AtomicU64,
    sessions: AtomicU64,
}

impl LoadContext {
    /// Creates the state for a run with this seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self { seed, began: now(), over: AtomicBool::new(false), ended: AtomicU64::new(0), sessions: AtomicU64::new(0) }
    }

    /// Whether the clients should stop.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.over.load(Ordering::SeqCst)
    }

    pub(crate) fn new_log(&self) -> ClientLog {
        ClientLog::new(ClientId(self.sessions.fetch_add(1, Ordering::SeqCst) + 1))
    }
}

/// The kind of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OperationKind {
    /// A get.
    Read,
    /// A put, delete or compare-and-set.
    Write,
}

/// Measurements of one operation.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    /// The kind of the operation.
    pub kind: OperationKind,
    /// The group of its key.
    pub group: GroupId,
    /// When the request was sent.
    pub began: u64,
    /// When the response arrived or the client gave up.
    pub ended: u64,
    /// The replica that answered.
    pub replica: Option<NodeId>,
    /// The error code, if the operation failed.
    pub error: Option<&'static str>,
}

/// The records of the clients.
#[derive(Default)]
pub struct ClientRecords {
    /// The histories of all sessions, by keyspace.
    pub logs: BTreeMap<String, Vec<ClientLog>>,
    /// Measurements of all operations.
    pub samples: Vec<Sample>,
    /// The first error message of each code.
    pub failed_like: BTreeMap<&'static str, String>,
}

impl ClientRecords {
    /// Merges the records of another client.
    pub fn join(&mut self, other: ClientRecords) {
        for (keyspace, logs) in other.logs {
            self.logs.entry(keyspace).or_default().extend(logs);
        }
        self.samples.extend(other.samples);
        for (code, words) in other.failed_like {
            self.failed_like.entry(code).or_insert(words);
        }
    }

    /// Returns the combined history of a keyspace.
    #[must_use]
    pub fn history(&self, keyspace: &str) -> History {
        History::merge(self.logs.get(keyspace).cloned().unwrap_or_default())
    }
}

/// A client of one keyspace that records its operations.
pub(crate) struct RecordingClient {
    context: Arc<LoadContext>,
    keyspace: Keyspace,
    in_session: Keyspace,
    log: ClientLog,
    records: ClientRecords,
    name: String,
    turn: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteKind {
    Put,
    Delete,
    /// Put if the key still has this version. With `None`, put if the key has no value.
    Cas(Option<Version>),
}

/// Details of a request, for measurements and error messages.
struct RequestDetails {
    kind: OperationKind,
    group: GroupId,
    what: String,
    began: u64,
}

impl RecordingClient {
    pub(crate) fn new(context: Arc<LoadContext>, keyspace: Keyspace, name: String) -> Self {
        Self {
            in_session: keyspace.clone().in_session(&Session::new()),
            log: context.new_log(),
            context,
            keyspace,
            records: ClientRecords::default(),
            name,
            turn: 0,
        }
    }

    pub(crate) fn finish(mut self) -> ClientRecords {
        let name = self.keyspace.name().to_owned();
        self.records.logs.entry(name).or_default().push(self.log);
        self.records
    }

    /// Reads a key. Returns `None` if the read failed, and `Some(None)` if the key has no value.
    pub(crate) async fn read(&mut self, place: &PlacedKey, level: Level) -> Option<Option<Versioned>> {
        let began = now();
        let ticket = self.log.begin(began, place.key.clone(), Call::Get(level));
        let answer: Result<GetResult, Error> = self.in_session.get(&place.key).at(level).send().await;
        let ended = now();
        let (outcome, receipt) = match &answer {
            Ok(got) => (Outcome::Read(seen(got.value.as_ref())), Some(&got.receipt)),
            Err(_) => (Outcome::Failed, None),
        };
        self.log.end(ticket, ended, outcome, receipt.map(Facts::from));
        let replica = receipt.map(|receipt| receipt.replica);
        let details = RequestDetails {
            kind: OperationKind::Read,
            group: place.group,
            what: format!("a read ({level}) of {}", place.key.escape_ascii()),
            began,
        };
        self.ended(details, ended, replica, answer.as_ref().err());
        answer.ok().map(|got| got.value)
    }

    /// Writes a key. Returns `None` if the write failed. Otherwise returns the key's current version, or `Some(None)`
    /// if the key has no value.
    pub(crate) async fn write(&mut self, place: &PlacedKey, write: WriteKind) -> Option<Option<Version>> {
        self.turn += 1;
        let value = Bytes::from(format!("{} {} of seed {}", self.name, self.turn, self.context.seed));
        let id = ValueId::of(&value);
        let call = match write {
            WriteKind::Put => Call::Put(id),
            WriteKind::Delete => Call::Delete,
            WriteKind::Cas(expected) => Call::CompareAndSet {
                condition: expected.map_or(Condition::Absent, |version| Condition::VersionIs(Index(version.0))),
                value: Some(id),
            },
        };
        let began = now();
        let ticket = self.log.begin(began, place.key.clone(), call);
        let request = match write {
            WriteKind::Put => self.in_session.put(&place.key, &value),
            WriteKind::Delete => self.in_session.delete(&place.key),
            WriteKind::Cas(None) => {
                let put = self.in_session.put(&place.key, &value);
                put.only_if(fulcrum_client::Condition::Absent)
            }
            WriteKind::Cas(Some(version)) => self.in_session.compare_and_set(&place.key, version, &value),
        };
        let answer: Result<WriteResult, Error> = request.send().await;
        let ended = now();
        let (outcome, receipt) = match &answer {
            Ok(written) => (written_down(written), Some(&written.receipt)),
            Err(error) if error.nothing_applied() => (Outcome::Failed, None),
            Err(_) => (Outcome::Unknown, None),
        };
        self.log.end(ticket, ended, outcome, receipt.map(Facts::from));
        let replica = receipt.map(|receipt| receipt.replica);
        let details = RequestDetails {
            kind: OperationKind::Write,
            group: place.group,
            what: format!("a write of {}", place.key.escape_ascii()),
            began,
        };
        self.ended(details, ended, replica, answer.as_ref().err());
        let written = answer.ok()?;
        match write {
            WriteKind::Delete => Some(None),
            WriteKind::Put | WriteKind::Cas(_) => Some(written.version()),
        }
    }

    fn ended(&mut self, details: RequestDetails, ended: u64, replica: Option<NodeId>, error: Option<&Error>) {
        let RequestDetails { kind, group, what, began } = details;
        self.records.samples.push(Sample { kind, group, began, ended, replica, error: error.map(Error::code) });
        self.context.ended.fetch_add(1, Ordering::SeqCst);
        if let Some(error) = error {
            let after = Duration::from_nanos(began - self.context.began);
            let words = || format!("{what} in {group}, sent {:.2} s after the start: {error}", after.as_secs_f64());
            self.records.failed_like.entry(error.code()).or_insert_with(words);
        }
        // If an `async` failover lost writes that the session has seen, the client must start a new session.
        if let Some(RequestError::HistoryLost { .. }) = error.and_then(Error::request_error) {
            self.in_session = self.keyspace.clone().in_session(&Session::new());
            let old = std::mem::replace(&mut self.log, self.context.new_log());
            let name = self.keyspace.name().to_owned();
            self.records.logs.entry(name).or_default().push(old);
        }
    }
}

fn written_down(written: &WriteResult) -> Outcome {
    let version = written.version().map(|version| Index(version.0));
    match (written.applied(), version) {
        (true, version) => Outcome::Written { version },
        (false, None) => Outcome::Mismatch { seen: Some(Seen::Absent) },
        // The failed compare-and-set returns the key's current version but not its value, so no observed value is
        // recorded.
        (false, Some(_)) => Outcome::Mismatch { seen: None },
    }
}

/// Converts the result of a read for the checkers.
#[must_use]
pub fn seen(value: Option<&Versioned>) -> Seen {
    value.map_or(Seen::Absent, |found| Seen::Present {
        value: ValueId::of(&found.value),
        version: Some(Index(found.version.0)),
    })
}
