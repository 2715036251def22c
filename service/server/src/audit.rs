//! Audit log of operator actions, as lines of JSON. It records every action that needs the `admin` right, whether
//! performed or rejected.
//!
//! # Guarantees
//! An action is logged *before* it starts and again when its outcome is known. The entries go to a file, if one is
//! configured, and always to the normal log (target `fulcrum::audit`). If the process crashes during the action, the
//! second entry is missing. If the client disconnects, the second entry has the outcome `abandoned`. A rejected action
//! has a single entry. Entries are on disk before the caller receives the response.
//!
//! Any client with a token can cause rejected actions at any rate. At most 100 per 10 minutes are logged individually.
//! The rest are counted, and an entry states their number.
//!
//! If the first entry cannot be written, for example on a full disk, the action is rejected before it starts. With
//! `audit.required = false`, the action runs anyway. If only the second entry fails, the caller still gets the
//! response, because the action has happened. The normal log still has that entry.
//!
//! A continuous backup repeats its calls every few seconds, so these have fewer entries ([`Logging`]). A range delete
//! is no operator action, but has one entry too, because its undo needs its time ([`RangeDeleteEntry`]).
//!
//! Entries contain no keys, no values and no secrets. Calls without a valid token are not logged here, so that
//! unauthenticated clients cannot fill the file. The authentication layer logs them.

mod config;
mod file;
mod line;

pub use config::AuditConfig;

use crate::auth::{Caller, Verb};
use crate::call::begin_for;
use crate::log_rate_limiter::LogRateLimiter;
use crate::messages::harmless_json;
use crate::tls::ConnectionInfo;
use file::Writer;
use fulcrum_api::task;
use fulcrum_api::trace::Span;
use fulcrum_api::wire::status::{error_from_status, error_to_status};
use fulcrum_api::wire::v1;
use fulcrum_metadata::error::StartError;
use fulcrum_os::clock::Clock;
use fulcrum_os::entropy::random_u64;
use fulcrum_types::{Mono, Now, RequestError, TraceContext};
use line::{AuditPhase, Line};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tonic::{Request, Status};

/// Maximum number of individually logged rejections within `REJECTION_WINDOW`. Short bursts are logged completely, and
/// one day's rejections take at most a few megabytes.
const MAX_REJECTIONS: u64 = 100;
const REJECTION_WINDOW: Duration = Duration::from_secs(10 * 60);
/// Maximum number of range deletes in the file within `REJECTION_WINDOW`. A full disk would stop operator actions.
const MAX_RANGE_DELETES: u64 = 1_000;

/// Audit log of one service.
#[derive(Clone)]
pub struct Audit {
    writer: Option<Writer>,
    /// Whether an action is rejected if its entry cannot be written.
    required: bool,
    rejections: Arc<RejectionLimit>,
    range_deletes: Arc<Mutex<LogRateLimiter>>,
    clock: Arc<dyn Clock>,
}

/// Rate limit for entries about rejected actions.
struct RejectionLimit {
    limiter: Mutex<LogRateLimiter>,
    /// Number of rejections that were not logged individually since the last summary entry.
    left_out: AtomicU64,
}

/// The entries of a permitted action. A rejected one always has one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Logging {
    /// One before the action, and one with its outcome.
    BeginAndEnd,
    /// Only one before the action.
    Once,
    /// None. It suits only an action that neither returns nor changes stored data.
    Never,
}

/// The entry of a range delete that has not begun yet.
pub struct RangeDeleteEntry {
    audit: Audit,
    line: Line,
}

impl RangeDeleteEntry {
    /// Writes the entry with the current time. It never waits or fails, because deletes must work on a full disk.
    pub fn write(self) {
        let now = self.audit.clock.now();
        let line = log_line(self.line.to_json(now.wall_ms, AuditPhase::Once, None, None));
        let Some(writer) = &self.audit.writer else { return };
        let (is_within_limit, _) = self.audit.range_deletes.lock().one_more(now.mono);
        if is_within_limit && let Err(reason) = writer.write_notice(line) {
            log_failure(writer, &reason);
        }
    }
}

/// A requested operator action, with its caller, address, arguments and span.
#[derive(Debug)]
pub struct AuditedCall {
    verb: Verb,
    caller: Caller,
    peer: Option<SocketAddr>,
    arguments: Value,
    span: Span,
    logging: Logging,
}

impl AuditedCall {
    /// Collects the audit data of a request, and starts its span. `arguments` must not contain data that clients have
    /// stored.
    ///
    /// # Errors
    /// If the service was set up without an authentication layer.
    pub fn by<T>(request: &Request<T>, verb: Verb, arguments: Value) -> Result<Self, Status> {
        Ok(Self {
            verb,
            caller: Caller::of(request)?,
            peer: peer_of(request),
            arguments,
            span: begin_for(verb.name(), request),
            logging: Logging::BeginAndEnd,
        })
    }

    /// Sets the entries that the action gets if it is permitted.
    #[must_use]
    pub fn logged(self, logging: Logging) -> Self {
        Self { logging, ..self }
    }

    /// Checks that the caller may perform the action on this keyspace, or on the cluster if `keyspace` is `None`.
    ///
    /// # Errors
    /// If a right is missing.
    pub fn permitted(&self, keyspace: Option<&str>) -> Result<(), RequestError> {
        self.caller.authorize_verb(self.verb, keyspace)
    }
}

impl Audit {
    /// Opens the configured file, if there is one.
    ///
    /// # Errors
    /// If the file cannot be opened for writing.
    pub fn open(config: &AuditConfig, clock: Arc<dyn Clock>) -> Result<Self, StartError> {
        let writer = config.file.as_deref().map(Writer::start).transpose()?;
        Ok(Self {
            writer,
            required: config.required,
            rejections: Arc::new(RejectionLimit {
                limiter: Mutex::new(LogRateLimiter::new(MAX_REJECTIONS, REJECTION_WINDOW)),
                left_out: AtomicU64::new(0),
            }),
            range_deletes: Arc::new(Mutex::new(LogRateLimiter::new(MAX_RANGE_DELETES, REJECTION_WINDOW))),
            clock,
        })
    }

    /// Prepares the entry of a range delete. It names the keyspace, but no prefix or bound, because those are keys.
    ///
    /// # Errors
    /// If the service was set up without an authentication layer.
    pub fn range_delete(
        &self,
        request: &Request<v1::DeleteRangeRequest>,
        trace: Option<TraceContext>,
    ) -> Result<RangeDeleteEntry, Status> {
        let arguments = json!({"keyspace": request.get_ref().keyspace, "all": request.get_ref().all});
        let caller = Caller::of(request)?;
        let line = Line::of_action("range.delete", &caller, peer_of(request), trace, arguments, random_u64());
        Ok(RangeDeleteEntry { audit: self.clone(), line })
    }

    /// Checks the caller's rights, then performs and logs the action of a request. `keyspace` is `None` for actions on
    /// the cluster.
    ///
    /// # Errors
    /// See [`Self::perform`]. Also fails if the service was set up without an authentication layer.
    pub async fn verb<R: Sync, T>(
        &self,
        request: &Request<R>,
        verb: Verb,
        arguments: Value,
        keyspace: Option<&str>,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let call = AuditedCall::by(request, verb, arguments)?;
        let permitted = call.permitted(keyspace);
        self.perform(call, permitted, work).await
    }

    /// Performs the action if `permitted` is `Ok`, and logs it.
    ///
    /// # Errors
    /// If the action is not permitted, cannot be logged, or fails.
    pub async fn perform<T>(
        &self,
        call: AuditedCall,
        permitted: Result<(), RequestError>,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let started = self.clock.now();
        let line = Line::new(&call, random_u64());
        if let Err(error) = permitted {
            self.log_rejection(&line, started, &error).await;
            call.span.end(Some(&error));
            return Err(error_to_status(&error));
        }

        // Create the `AuditScope` guard before writing the first entry, because the client can disconnect during the
        // write.
        let has_end = call.logging == Logging::BeginAndEnd;
        let phase = if has_end { AuditPhase::Begin } else { AuditPhase::Once };
        let first = (call.logging != Logging::Never).then(|| line.to_json(started.wall_ms, phase, None, None));
        let mut scope = AuditScope { audit: self, line, started: started.mono, has_ended: !has_end };
        let written = match first {
            Some(first) => self.write(first, phase).await,
            None => Ok(()),
        };
        if self.required
            && let Err(reason) = written
        {
            let reason = format!("cannot write the audit log ({reason})");
            let error = RequestError::Stopped { reason };
            // The write of the `begin` entry was reported as failed, but may still complete on a slow disk. Queue an
            // `end` entry to record that the action did not start.
            self.write_later(scope.take_end_entry((error.code(), error.to_string())));
            call.span.end(Some(&error));
            return Err(error_to_status(&error));
        }

        let result = work.await;
        let error = result.as_ref().err().map(error_from_status);
        if has_end {
            let outcome = error.as_ref().map_or(("done", String::new()), |error| (error.code(), error.to_string()));
            // The action has happened, so the caller gets its result even if the file cannot be written. The normal log
            // has the entry.
            let _ = self.write(scope.take_end_entry(outcome), AuditPhase::End).await;
        }
        call.span.end(error.as_ref());
        result
    }

    /// Logs a rejected action, or only counts it if the rate limit is reached. The first rejection over the limit
    /// schedules the summary entry.
    async fn log_rejection(&self, line: &Line, now: Now, error: &RequestError) {
        let (is_within_limit, _) = self.rejections.limiter.lock().one_more(now.mono);
        if is_within_limit {
            let outcome = (error.code(), error.to_string());
            // Ignore a write error, because the action is rejected anyway. The normal log reports the error.
            let line = line.to_json(now.wall_ms, AuditPhase::Refused, Some(outcome), None);
            let _ = self.write(line, AuditPhase::Refused).await;
            return;
        }

        let left_out_before = self.rejections.left_out.fetch_add(1, Ordering::Relaxed);
        if left_out_before == 0 {
            let summary = RejectionSummary(self.clone());
            task::spawn(async move {
                tokio::time::sleep(REJECTION_WINDOW).await;
                drop(summary);
            });
        }
    }

    /// Writes an entry to the normal log and, if configured, to the file. Returns the reason if the file cannot be
    /// written. Entries about rejected actions may use only part of the writer's queue.
    async fn write(&self, line: Value, phase: AuditPhase) -> io::Result<()> {
        let line = log_line(line);
        let Some(writer) = &self.writer else { return Ok(()) };
        let written = match phase {
            AuditPhase::Refused => writer.write_rejection(line).await,
            AuditPhase::Begin | AuditPhase::End | AuditPhase::Once => writer.write(line).await,
        };
        written.inspect_err(|reason| log_failure(writer, reason))
    }

    /// Writes an entry without waiting for the file.
    fn write_later(&self, line: Value) {
        let line = log_line(line);
        if let Some(writer) = &self.writer {
            writer.write_later(line);
        }
    }
}

fn peer_of<T>(request: &Request<T>) -> Option<SocketAddr> {
    request.extensions().get::<ConnectionInfo>().and_then(|from| from.peer)
}

/// Writes the entry to the normal log and returns it as text. Clients choose its arguments, and can pass a secret.
fn log_line(line: Value) -> String {
    let line = harmless_json(&line.to_string());
    tracing::info!(target: "fulcrum::audit", %line);
    line
}

fn log_failure(writer: &Writer, reason: &io::Error) {
    tracing::error!(
        %reason,
        file = %writer.path(),
        "cannot write the audit log; free disk space or set another audit.file"
    );
}

/// A guard that, when dropped, writes the summary entry with the number of unlogged rejections. It is dropped after
/// `REJECTION_WINDOW`, or when the service stops.
struct RejectionSummary(Audit);

impl Drop for RejectionSummary {
    fn drop(&mut self) {
        let count = self.0.rejections.left_out.swap(0, Ordering::Relaxed);
        self.0.write_later(line::left_out(self.0.clock.now().wall_ms, count));
    }
}

/// A guard for a started action. If the client disconnects, dropping the guard logs the action as `abandoned`.
struct AuditScope<'a> {
    audit: &'a Audit,
    line: Line,
    started: Mono,
    has_ended: bool,
}

impl AuditScope<'_> {
    /// Returns the `end` entry, and disarms the guard. `outcome` is a code and a message.
    fn take_end_entry(&mut self, outcome: (&str, String)) -> Value {
        self.has_ended = true;
        let now = self.audit.clock.now();
        let took = now.mono.since(self.started);
        self.line.to_json(now.wall_ms, AuditPhase::End, Some(outcome), Some(took))
    }
}

impl Drop for AuditScope<'_> {
    fn drop(&mut self) {
        if self.has_ended {
            return;
        }
        let why = "the client disconnected; the action may or may not have been performed".to_owned();
        let line = self.take_end_entry(("abandoned", why));
        self.audit.write_later(line);
    }
}

#[cfg(test)]
mod tests;
