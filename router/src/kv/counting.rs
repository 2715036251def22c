//! Counts the calls of the key-value API in the [`CallMetrics`], each once for all its requests to groups.

use crate::cuts::names_snapshot;
use crate::dispatch::{Dispatch, RoutedRequest};
use fulcrum_api::wire::v1::{self, pipeline_answer::Answer, pipeline_op::Op};
use fulcrum_api::wire::{call_history, status};
use fulcrum_cluster::Keyspace;
use fulcrum_server::metrics::{CallMetrics, CallOutcome, CallProgress, CallSample, CallState, CallStep};
use fulcrum_types::{GroupId, Level, RequestError};
use std::sync::Arc;
use tokio::time::Instant;
use tonic::Request;

/// What the metrics need to know about a request before it is decoded.
pub(super) struct CallTarget<'a> {
    operation: &'static str,
    keyspace: &'a str,
    /// `None` if the call can need several groups.
    key: Option<&'a [u8]>,
    access: Access<'a>,
}

enum Access<'a> {
    Write,
    Read(Option<&'a v1::ReadOptions>),
    ReadAt(Level),
}

impl Access<'_> {
    /// The value of the label `level`. An invalid level counts as the default.
    fn level(&self, keyspace: &Keyspace) -> &'static str {
        match *self {
            Access::Write => "write",
            Access::ReadAt(level) => level.name(),
            Access::Read(options) if names_snapshot(options) => Level::Snapshot.name(),
            Access::Read(options) => {
                let asked = options.and_then(|options| Level::try_from(options.consistency?).ok());
                asked.unwrap_or(keyspace.options.default_level).name()
            }
        }
    }
}

/// A request that counts as a call. Watches, mirrors and waits for locks do not, because they wait for other clients.
pub(super) trait Counted {
    fn target(&self) -> CallTarget<'_>;
}

/// Implements [`Counted`]: `Request, operation, |request| (key, access)`.
macro_rules! counted {
    ($type:ident, $operation:literal, |$request:ident| ($key:expr, $access:expr)) => {
        impl Counted for v1::$type {
            fn target(&self) -> CallTarget<'_> {
                let $request = self;
                CallTarget { operation: $operation, keyspace: &$request.keyspace, key: $key, access: $access }
            }
        }
    };
}

counted!(GetRequest, "get", |get| (Some(&get.key), Access::Read(get.options.as_ref())));
counted!(PutRequest, "write", |put| (Some(&put.key), Access::Write));
counted!(DeleteRequest, "write", |delete| (Some(&delete.key), Access::Write));
counted!(IncrementRequest, "write", |increment| (Some(&increment.key), Access::Write));
counted!(AppendRequest, "write", |append| (Some(&append.prefix), Access::Write));
counted!(WriteLockRequest, "write", |write| (Some(&write.name), Access::Write));
counted!(BatchGetRequest, "batch_get", |batch| (None, Access::Read(batch.options.as_ref())));
counted!(BatchWriteRequest, "batch_write", |batch| (None, Access::Write));
counted!(ScanRequest, "scan", |scan| (None, Access::Read(scan.options.as_ref())));
counted!(DeleteRangeRequest, "delete_range", |delete| (None, Access::Write));
counted!(GetOutcomeRequest, "get_outcome", |lookup| (Some(&lookup.key), Access::ReadAt(Level::Linearizable)));

impl Counted for Op {
    fn target(&self) -> CallTarget<'_> {
        match self {
            Op::Get(request) => request.target(),
            Op::Put(request) => request.target(),
            Op::Delete(request) => request.target(),
            Op::Increment(request) => request.target(),
            Op::Append(request) => request.target(),
            Op::BatchGet(request) => request.target(),
            Op::BatchWrite(request) => request.target(),
            Op::Scan(request) => request.target(),
            Op::WriteLock(request) => request.target(),
        }
    }
}

/// A response whose items can fail one by one. A call fails if one of its items does.
pub(super) trait ItemErrors {
    fn item_failure(&self) -> Option<RequestError> {
        None
    }
}

impl ItemErrors for v1::GetResponse {}
impl ItemErrors for v1::WriteResponse {}
impl ItemErrors for v1::GetOutcomeResponse {}

impl ItemErrors for v1::BatchGetResponse {
    fn item_failure(&self) -> Option<RequestError> {
        self.items.iter().find_map(|item| match &item.result {
            Some(v1::batch_get_response::item::Result::Error(error)) => as_failure(error),
            _ => None,
        })
    }
}

impl ItemErrors for v1::BatchWriteResponse {
    fn item_failure(&self) -> Option<RequestError> {
        self.items.iter().find_map(|item| match &item.result {
            Some(v1::batch_write_response::item::Result::Error(error)) => as_failure(error),
            _ => None,
        })
    }
}

impl ItemErrors for Answer {
    fn item_failure(&self) -> Option<RequestError> {
        match self {
            Answer::BatchGet(batch) => batch.item_failure(),
            Answer::BatchWrite(batch) => batch.item_failure(),
            _ => None,
        }
    }
}

fn as_failure(error: &v1::Error) -> Option<RequestError> {
    let error = status::error_from_wire(error.clone());
    (CallOutcome::of(Some(&error)) == Some(CallOutcome::Failed)).then_some(error)
}

/// Reads the headers of a request that has just arrived.
pub(super) fn progress_of<T>(request: &Request<T>) -> CallProgress {
    CallProgress::of(call_history::from_metadata(request.metadata()).as_ref(), Instant::now())
}

/// Counts one call that is not coalesced.
pub(crate) struct CallCounter {
    metrics: Arc<CallMetrics>,
    /// A call to an unknown keyspace does not count, so that clients cannot create series.
    keyspace: Option<Arc<Keyspace>>,
    group: Option<GroupId>,
    level: &'static str,
    operation: &'static str,
    progress: CallProgress,
    has_responded: bool,
}

impl CallCounter {
    /// The caller must have checked the rights for `request`.
    pub(super) fn begin(dispatch: &Dispatch, request: &impl Counted, progress: CallProgress) -> Self {
        let CallTarget { operation, keyspace, key, access } = request.target();
        let keyspace = if dispatch.is_counted { dispatch.keyspace(keyspace).ok() } else { None };
        Self {
            metrics: dispatch.metrics.calls().clone(),
            group: keyspace.as_ref().zip(key).map(|(keyspace, key)| keyspace.group_of(key)),
            level: keyspace.as_ref().map_or("", |keyspace| access.level(keyspace)),
            keyspace,
            operation,
            progress,
            has_responded: false,
        }
    }

    /// Records the only response of a request.
    pub(super) fn end(mut self, result: &Result<impl ItemErrors, RequestError>) {
        match result {
            Ok(response) => self.record(response.item_failure().as_ref()),
            Err(error) => self.record(Some(error)),
        }
    }

    /// Records the first response of a stream, and ignores later ones. The router reads ahead, so its client may never
    /// see a later error. If the client resumes after one, that request counts.
    pub(super) fn record(&mut self, error: Option<&RequestError>) {
        if std::mem::replace(&mut self.has_responded, true) {
            return;
        }
        let Some(keyspace) = &self.keyspace else { return };
        let kind = CallKind { keyspace, groups: self.group.as_slice(), level: self.level, operation: self.operation };
        kind.record(&self.metrics, self.progress, 1, error);
    }
}

/// A call fails if its client leaves after the latency goal. Otherwise, impatient clients would hide an outage.
impl Drop for CallCounter {
    fn drop(&mut self) {
        if !self.has_responded && self.metrics.is_slow(self.level, self.operation, self.progress.began.elapsed()) {
            self.record(Some(&RequestError::DeadlineExceeded));
        }
    }
}

/// What the calls of one coalesced request have in common.
pub(super) struct CallKind<'a> {
    keyspace: &'a Keyspace,
    groups: &'a [GroupId],
    level: &'static str,
    operation: &'static str,
}

impl<'a> CallKind<'a> {
    pub(super) fn of(request: &'a RoutedRequest) -> Self {
        Self {
            keyspace: &request.keyspace,
            groups: std::slice::from_ref(&request.group),
            level: request.kind.read_level().map_or("write", Level::name),
            operation: request.purpose.name(),
        }
    }

    /// Records the same response to `calls` calls.
    pub(super) fn record(
        &self,
        metrics: &CallMetrics,
        progress: CallProgress,
        calls: u64,
        error: Option<&RequestError>,
    ) {
        let Self { keyspace, groups, level, operation } = *self;
        let CallProgress { began, arrived, state } = progress;
        let Some(outcome) = CallOutcome::of(error) else { return };
        let step = if state == CallState::Answered { CallStep::Part } else { CallStep::Main };

        let took = arrived.elapsed();
        let latency = arrived - began + took;
        metrics.record(&CallSample {
            keyspace,
            groups,
            level,
            operation,
            calls,
            state,
            step,
            outcome,
            latency,
            waited: latency,
            took,
        });
    }
}
