//! A client that sends one request at a time, and records it for the checkers and for measurements.
//!
//! The client uses a session. If an `async` failover loses writes that the session has seen, the client gets
//! `HistoryLost` and starts a new session. The history records the new session as another client.

use super::{Failures, LoadContext, between, now};
use bytes::Bytes;
use fulcrum_checker::{Call, ClientLog, Condition, Facts, History, ObservedValue, Outcome, ValueId};
use fulcrum_client::{Error, GetResult, Keyspace, Session, WriteResult};
use fulcrum_types::{GroupId, Index, Level, NodeId, Receipt, RequestError, Version, VersionedValue};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A key and its group.
#[derive(Clone, Debug)]
pub struct PlacedKey {
    /// The key.
    pub key: Bytes,
    /// The key's group.
    pub group: GroupId,
}

impl PlacedKey {
    /// Finds the group of a key with a read.
    ///
    /// # Errors
    /// The read has failed.
    pub async fn locate(keyspace: &Keyspace, key: String) -> Result<Self, Error> {
        let group = keyspace.get(&key).await?.receipt.group;
        Ok(Self { key: key.into(), group })
    }
}

/// The kind of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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

/// The records of one or more clients.
#[derive(Default)]
pub struct ClientRecords {
    /// The log of each session, by keyspace.
    pub logs: BTreeMap<String, Vec<ClientLog>>,
    /// Measurements of all operations.
    pub samples: Vec<Sample>,
    /// The failed operations.
    pub failures: Failures,
}

impl ClientRecords {
    /// Merges the records of another client.
    pub fn join(&mut self, other: ClientRecords) {
        for (keyspace, logs) in other.logs {
            self.logs.entry(keyspace).or_default().extend(logs);
        }
        self.samples.extend(other.samples);
        self.failures.join(other.failures);
    }

    /// Removes the logs of a keyspace, and returns their combined history.
    pub fn take_history(&mut self, keyspace: &str) -> History {
        History::merge(self.logs.remove(keyspace).unwrap_or_default())
    }
}

impl FromIterator<ClientRecords> for ClientRecords {
    fn from_iter<I: IntoIterator<Item = ClientRecords>>(clients: I) -> Self {
        let mut merged = Self::default();
        for records in clients {
            merged.join(records);
        }
        merged
    }
}

/// A client of one keyspace that records its operations.
pub struct RecordingClient {
    context: Arc<LoadContext>,
    keyspace: Keyspace,
    /// The log of the current session.
    log: ClientLog,
    records: ClientRecords,
    /// The version that this client has seen last, for each key. `None` if the key had no value.
    versions: BTreeMap<Bytes, Option<Version>>,
}

impl RecordingClient {
    /// Creates a client with a new session.
    #[must_use]
    pub fn new(context: Arc<LoadContext>, keyspace: Keyspace) -> Self {
        Self::for_one_request(context, keyspace.in_session(&Session::new()))
    }

    /// Creates a client that adds no session to `keyspace`. It may send only one request without a session, because the
    /// checkers expect the guarantees of a session from every client.
    #[must_use]
    pub fn for_one_request(context: Arc<LoadContext>, keyspace: Keyspace) -> Self {
        let log = ClientLog::new(context.next_session_id());
        Self { context, keyspace, log, records: ClientRecords::default(), versions: BTreeMap::new() }
    }

    /// Returns the records of all sessions of this client.
    #[must_use]
    pub fn finish(mut self) -> ClientRecords {
        self.records.logs.entry(self.keyspace.name().to_owned()).or_default().push(self.log);
        self.records
    }

    /// Reads a key. Returns `None` if the read failed.
    pub async fn read(&mut self, target: &PlacedKey, level: Level) -> Option<GetResult> {
        let began = now();
        let response = self.keyspace.get(&target.key).at(level).send().await;

        let mut outcome = Outcome::Failed;
        if let Ok(read) = &response {
            outcome = Outcome::Read(seen(read.value.as_ref()));
            self.versions.insert(target.key.clone(), read.value.as_ref().map(|value| value.version));
        }
        self.record(target, Call::Get(level), began, outcome, response.as_ref().map(|read| &read.receipt));
        response.ok()
    }

    /// Writes a unique value to a key. Returns `None` if the write failed.
    pub async fn put(&mut self, target: &PlacedKey) -> Option<WriteResult> {
        let value = self.next_value();
        let call = Call::Put(ValueId::of(&value));

        let began = now();
        let response = self.keyspace.put(&target.key, value).send().await;
        self.record_write(target, call, began, response)
    }

    /// Like [`Self::put`], if the key is still as this client has seen it last. An unseen key must have no value.
    pub async fn compare_and_set(&mut self, target: &PlacedKey) -> Option<WriteResult> {
        let value = self.next_value();
        let value_id = ValueId::of(&value);
        let (condition, request) = match self.versions.get(&target.key).copied().flatten() {
            Some(version) => {
                (Condition::VersionIs(Index(version.0)), self.keyspace.compare_and_set(&target.key, version, value))
            }
            None => {
                (Condition::Absent, self.keyspace.put(&target.key, value).only_if(fulcrum_client::Condition::Absent))
            }
        };

        let began = now();
        let response = request.send().await.map(|written| written.0);
        self.record_write(target, Call::CompareAndSet { condition, value: Some(value_id) }, began, response)
    }

    /// Deletes a key. Returns `None` if the write failed.
    pub async fn delete(&mut self, target: &PlacedKey) -> Option<WriteResult> {
        let began = now();
        let response = self.keyspace.delete(&target.key).send().await;
        self.record_write(target, Call::Delete, began, response)
    }

    /// Returns the value for the next write. It is unique, so that the checkers can tell which write a read has seen.
    fn next_value(&self) -> Bytes {
        let client = self.log.client().0;
        let turn = self.log.len();
        let seed = self.context.seed;
        format!(r#"{{"by":"client {client}","turn":{turn},"seed":{seed},"note":"every value is unique"}}"#).into()
    }

    fn record_write(
        &mut self,
        target: &PlacedKey,
        call: Call,
        began: u64,
        response: Result<WriteResult, Error>,
    ) -> Option<WriteResult> {
        let outcome = match &response {
            Ok(written) => {
                let version = if call == Call::Delete { None } else { written.version() };
                self.versions.insert(target.key.clone(), version);
                outcome_of_write(written)
            }
            Err(error) => outcome_of_failure(error),
        };

        self.record(target, call, began, outcome, response.as_ref().map(|written| &written.receipt));
        response.ok()
    }

    /// Adds a finished operation to the history and to the measurements.
    fn record(
        &mut self,
        target: &PlacedKey,
        call: Call,
        began: u64,
        outcome: Outcome,
        receipt: Result<&Receipt, &Error>,
    ) {
        let ended = now();
        let ticket = self.log.begin(began, target.key.clone(), call);
        self.log.end(ticket, ended, outcome, receipt.ok().map(Facts::from));

        self.records.samples.push(Sample {
            kind: if matches!(call, Call::Get(_)) { OperationKind::Read } else { OperationKind::Write },
            group: target.group,
            began,
            ended,
            replica: receipt.ok().map(|receipt| receipt.replica),
            error: receipt.err().map(Error::code),
        });
        self.context.finished_operations.fetch_add(1, Ordering::SeqCst);

        let Err(error) = receipt else { return };
        let key = target.key.escape_ascii();
        let sent = between(self.context.began, began).as_secs_f64();
        let request = format!("{call} of {key} in {}, sent {sent:.2} s after the start", target.group);
        self.records.failures.note(request, error);
        if let Some(RequestError::HistoryLost { .. }) = error.request_error() {
            self.start_new_session();
        }
    }

    fn start_new_session(&mut self) {
        let old_log = std::mem::replace(&mut self.log, ClientLog::new(self.context.next_session_id()));
        self.records.logs.entry(self.keyspace.name().to_owned()).or_default().push(old_log);
        self.keyspace = self.keyspace.clone().in_session(&Session::new());
    }
}

fn outcome_of_write(written: &WriteResult) -> Outcome {
    let version = written.version().map(|version| Index(version.0));
    if written.applied() {
        return Outcome::Written { version };
    }
    // A failed compare-and-set returns the key's version but not its value, so it observes only an absent key.
    Outcome::Mismatch { seen: version.is_none().then_some(ObservedValue::Absent) }
}

/// Returns the outcome of a write that returned an error.
pub(crate) fn outcome_of_failure(error: &Error) -> Outcome {
    if error.nothing_applied() { Outcome::Failed } else { Outcome::Unknown }
}

/// Converts the result of a read for the checkers.
pub(super) fn seen(value: Option<&VersionedValue>) -> ObservedValue {
    match value {
        Some(found) => {
            ObservedValue::Present { value: ValueId::of(&found.value), version: Some(Index(found.version.0)) }
        }
        None => ObservedValue::Absent,
    }
}
