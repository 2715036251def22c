//! The clients that generate the load. Each sends one request at a time and logs the response.
//!
//! Every client uses a session. If an `async` failover loses writes that the session has seen, the client gets
//! `HistoryLost` and starts a new session. The client then logs its operations under a new client id, so that the
//! checkers treat them as a separate session.

use super::plan::{DEADLINE, Series, keyspace_of};
use crate::workload::{KeyChooser, KeyDistribution, Mix, Rng, WorkloadOperation};
use bytes::Bytes;
use fulcrum_api::clock::{Clock, SystemClock};
use fulcrum_checker::{Call, ClientLog, Facts, Outcome, Seen, ValueId};
use fulcrum_client::{Client, Error, GetResult, Keyspace, RequestError, Session, WriteResult};
use fulcrum_types::{ClientId, GroupId, Index, NodeId, Receipt, Versioned};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// Pause after a failed operation. It keeps clients from flooding a cluster that rejects requests.
const PAUSE: Duration = Duration::from_millis(10);

/// Current time in nanoseconds, on the monotonic clock that all clients share.
pub(super) fn now() -> u64 {
    SystemClock.now().mono.0
}

/// Settings and state that all clients share.
pub(super) struct LoadContext {
    pub(super) keys: Vec<Bytes>,
    pub(super) seed: u64,
    pub(super) until: u64,
    /// Number of successful operations that the progress display has not counted yet.
    pub(super) answered: AtomicU64,
    pub(super) sessions: AtomicU64,
    pub(super) recovery: Recovery,
}

/// For each group that lost its primary, records the time of the first acknowledged write after the crash.
#[derive(Default)]
pub(super) struct Recovery {
    state: Mutex<RecoveryState>,
}

#[derive(Default)]
struct RecoveryState {
    crashed: Option<(NodeId, u64)>,
    waiting: BTreeMap<GroupId, Option<u64>>,
}

impl Recovery {
    /// Records that `node`, the primary of `groups`, is about to crash.
    pub(super) fn crashing(&self, node: NodeId, at: u64, groups: impl IntoIterator<Item = GroupId>) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.crashed = Some((node, at));
        state.waiting = groups.into_iter().map(|group| (group, None)).collect();
    }

    fn acknowledged(&self, receipt: &Receipt, at: u64) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let Some((node, crashed)) = state.crashed else { return };
        if receipt.replica == node || at < crashed {
            return;
        }
        if let Some(first @ None) = state.waiting.get_mut(&receipt.group) {
            *first = Some(at);
        }
    }

    /// Returns, for each group, the time from the crash to its first acknowledged write. The time is `None` if the
    /// group has not acknowledged a write yet.
    pub(super) fn times(&self) -> BTreeMap<GroupId, Option<Duration>> {
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let crashed = state.crashed.map_or(0, |(_, at)| at);
        let since = |at: u64| Duration::from_nanos(at.saturating_sub(crashed));
        state.waiting.iter().map(|(group, at)| (*group, at.map(since))).collect()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum OperationKind {
    Read,
    Write,
}

/// Measurement of one operation.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) kind: OperationKind,
    pub(super) began: u64,
    pub(super) ended: u64,
    /// Error code, if the operation failed.
    pub(super) error: Option<&'static str>,
}

/// The logs and measurements of one client.
pub(super) struct ClientReport {
    pub(super) series: usize,
    /// One operation log for each session of the client.
    pub(super) logs: Vec<(ClientId, ClientLog)>,
    pub(super) samples: Vec<Sample>,
}

struct LoadClient {
    context: Arc<LoadContext>,
    keyspace: Keyspace,
    in_session: Keyspace,
    series: Series,
    number: u64,
    turn: u64,
    log: (ClientId, ClientLog),
    report: ClientReport,
}

fn new_log(context: &LoadContext) -> (ClientId, ClientLog) {
    let client = ClientId(context.sessions.fetch_add(1, Ordering::Relaxed) + 1);
    (client, ClientLog::new(client))
}

/// Runs one client until the load ends.
pub(super) async fn client(
    context: Arc<LoadContext>,
    client: Client,
    series: Series,
    place: usize,
    number: u64,
    chooser: Arc<KeyChooser>,
) -> ClientReport {
    let keyspace = client.keyspace(keyspace_of(series.mode)).at(series.level).within(DEADLINE);
    let mut rng = Rng::stream(context.seed, number);
    let mut load_client = LoadClient {
        in_session: keyspace.clone().in_session(&Session::new()),
        keyspace,
        series,
        number,
        turn: 0,
        log: new_log(&context),
        report: ClientReport { series: place, logs: Vec::new(), samples: Vec::new() },
        context,
    };
    while now() < load_client.context.until {
        let record = chooser.choose(&mut rng);
        let key =
            load_client.context.keys[usize::try_from(record).unwrap_or(0) % load_client.context.keys.len()].clone();
        let refused = match Mix::A.draw(&mut rng) {
            WorkloadOperation::Read => load_client.read(key).await,
            _ => load_client.write(key).await,
        };
        if refused {
            tokio::time::sleep(PAUSE).await;
        }
    }
    let LoadClient { mut report, log, .. } = load_client;
    report.logs.push(log);
    report
}

/// Creates the key distribution. Hot keys are spread over the whole data set, so that every group has hot keys.
pub(super) fn chooser(records: usize) -> Arc<KeyChooser> {
    Arc::new(KeyChooser::new(KeyDistribution::Zipfian, records as u64))
}

impl LoadClient {
    async fn read(&mut self, key: Bytes) -> bool {
        let began = now();
        let ticket = self.log.1.begin(began, key.clone(), Call::Get(self.series.level));
        let answer: Result<GetResult, Error> = self.in_session.get(key).send().await;
        let ended = now();
        let (outcome, receipt, error) = match answer {
            Ok(got) => (Outcome::Read(seen(got.value.as_ref())), Some(got.receipt), None),
            Err(error) => (Outcome::Failed, None, Some(error)),
        };
        self.log.1.end(ticket, ended, outcome, receipt.as_ref().map(Facts::from));
        self.answered(OperationKind::Read, began, ended, error)
    }

    async fn write(&mut self, key: Bytes) -> bool {
        self.turn += 1;
        let value = Bytes::from(format!(
            "{{\"by\":\"client {}\",\"turn\":{},\"seed\":{},\"note\":\"every value is unique\"}}",
            self.number, self.turn, self.context.seed
        ));
        let began = now();
        let ticket = self.log.1.begin(began, key.clone(), Call::Put(ValueId::of(&value)));
        let answer: Result<WriteResult, Error> = self.in_session.put(key, value).send().await;
        let ended = now();
        let (outcome, receipt, error) = match answer {
            Ok(written) => {
                let version = written.version().map(|version| Index(version.0));
                self.context.recovery.acknowledged(&written.receipt, ended);
                (Outcome::Written { version }, Some(written.receipt), None)
            }
            Err(error) if error.nothing_applied() => (Outcome::Failed, None, Some(error)),
            Err(error) => (Outcome::Unknown, None, Some(error)),
        };
        self.log.1.end(ticket, ended, outcome, receipt.as_ref().map(Facts::from));
        self.answered(OperationKind::Write, began, ended, error)
    }

    /// Records the result of an operation. Returns whether it failed.
    fn answered(&mut self, kind: OperationKind, began: u64, ended: u64, error: Option<Error>) -> bool {
        let lost = matches!(error.as_ref().and_then(Error::request_error), Some(RequestError::HistoryLost { .. }));
        self.report.samples.push(Sample { kind, began, ended, error: error.as_ref().map(Error::code) });
        if lost {
            self.in_session = self.keyspace.clone().in_session(&Session::new());
            let old = std::mem::replace(&mut self.log, new_log(&self.context));
            self.report.logs.push(old);
        }
        if error.is_none() {
            self.context.answered.fetch_add(1, Ordering::Relaxed);
        }
        error.is_some()
    }
}

/// Converts the result of a read for the checkers.
pub(super) fn seen(value: Option<&Versioned>) -> Seen {
    value.map_or(Seen::Absent, |found| Seen::Present {
        value: ValueId::of(&found.value),
        version: Some(Index(found.version.0)),
    })
}
