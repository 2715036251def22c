//! A client that sends one request at a time, and records it for the checkers and for measurements.
//!
//! The client uses a session. If an `async` failover loses writes that the session has seen, the client gets
//! `HistoryLost` and starts a new session. The history records the new session as another client.

use super::{Failures, LoadContext, between, now};
use bytes::Bytes;
use fulcrum_checker::{Call, ClientLog, Facts, History, Outcome, Seen, ValueId};
use fulcrum_client::{Error, GetResult, Keyspace, Session, Write, WriteResult};
use fulcrum_types::{ClientId, GroupId, Index, Level, NodeId, Receipt, RequestError, Versioned};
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

/// A client of one keyspace that records its operations.
pub struct RecordingClient {
    context: Arc<LoadContext>,
    keyspace: Keyspace,
    /// The log of the current session.
    log: ClientLog,
    records: ClientRecords,
}

impl RecordingClient {
    /// Creates a client with a new session.
    #[must_use]
    pub fn new(context: Arc<LoadContext>, keyspace: Keyspace) -> Self {
        let log = ClientLog::new(ClientId(context.sessions.fetch_add(1, Ordering::SeqCst) + 1));
        Self { context, keyspace: keyspace.in_session(&Session::new()), log, records: ClientRecords::default() }
    }

    /// Returns the records of all sessions of this client.
    #[must_use]
    pub fn finish(mut self) -> ClientRecords {
        self.records.logs.entry(self.keyspace.name().to_owned()).or_default().push(self.log);
        self.records
    }

    /// Reads a key. Returns `None` if the read failed.
    pub async fn read(&mut self, place: &PlacedKey, level: Level) -> Option<GetResult> {
        let began = now();
        let response = self.keyspace.get(&place.key).at(level).send().await;
        let result = response.as_ref().map(|got| (Outcome::Read(seen(got.value.as_ref())), &got.receipt));
        self.record(place, Call::Get(level), began, result);
        response.ok()
    }

    /// Returns the value for the next write. It is unique, so that the checkers can tell which write a read has seen.
    #[must_use]
    pub fn next_value(&self) -> Bytes {
        let (client, turn, seed) = (self.log.client().0, self.log.len(), self.context.seed);
        format!(r#"{{"by":"client {client}","turn":{turn},"seed":{seed},"note":"every value is unique"}}"#).into()
    }

    /// Writes a unique value to a key. Returns `None` if the write failed.
    pub async fn put(&mut self, place: &PlacedKey) -> Option<WriteResult> {
        let value = self.next_value();
        self.write(place, Call::Put(ValueId::of(&value)), |keyspace| keyspace.put(&place.key, value)).await
    }

    /// Sends the write that `request` creates, and records it as `call`. Returns `None` if the write failed.
    pub async fn write(
        &mut self,
        place: &PlacedKey,
        call: Call,
        request: impl FnOnce(&Keyspace) -> Write<'_>,
    ) -> Option<WriteResult> {
        let began = now();
        let response = request(&self.keyspace).send().await;
        self.record(place, call, began, response.as_ref().map(|written| (outcome_of_write(written), &written.receipt)));
        response.ok()
    }

    fn record(&mut self, place: &PlacedKey, call: Call, began: u64, result: Result<(Outcome, &Receipt), &Error>) {
        let ended = now();
        let kind = if matches!(call, Call::Get(_)) { OperationKind::Read } else { OperationKind::Write };
        let (outcome, receipt) = match result {
            Ok((outcome, receipt)) => (outcome, Some(receipt)),
            Err(_) if kind == OperationKind::Read => (Outcome::Failed, None),
            Err(error) => (outcome_of_failure(error), None),
        };
        let ticket = self.log.begin(began, place.key.clone(), call);
        self.log.end(ticket, ended, outcome, receipt.map(Facts::from));
        let (group, replica) = (place.group, receipt.map(|receipt| receipt.replica));
        self.records.samples.push(Sample { kind, group, began, ended, replica, error: result.err().map(Error::code) });
        self.context.ended.fetch_add(1, Ordering::SeqCst);

        let Err(error) = result else { return };
        let (key, sent) = (place.key.escape_ascii(), between(self.context.began, began).as_secs_f64());
        self.records.failures.note(format!("{call:?} of {key} in {group}, sent {sent:.2} s after the start"), error);
        if let Some(RequestError::HistoryLost { .. }) = error.request_error() {
            let next = Self::new(self.context.clone(), self.keyspace.clone());
            self.records = std::mem::replace(self, next).finish();
        }
    }
}

fn outcome_of_write(written: &WriteResult) -> Outcome {
    let version = written.version().map(|version| Index(version.0));
    if written.applied() {
        return Outcome::Written { version };
    }
    // A failed compare-and-set returns the key's version but not its value, so it observes only an absent key.
    Outcome::Mismatch { seen: version.is_none().then_some(Seen::Absent) }
}

/// Returns the outcome of a write that returned an error.
pub(crate) fn outcome_of_failure(error: &Error) -> Outcome {
    if error.nothing_applied() { Outcome::Failed } else { Outcome::Unknown }
}

/// Converts the result of a read for the checkers.
pub(super) fn seen(value: Option<&Versioned>) -> Seen {
    value.map_or(Seen::Absent, |found| Seen::Present {
        value: ValueId::of(&found.value),
        version: Some(Index(found.version.0)),
    })
}
