//! Counts and logs calls that failed authentication or authorization.
//!
//! Only the log contains the reason for a rejection. The client never learns it. The log is rate-limited, so that
//! unauthenticated clients cannot fill the disk. A summary line states how many lines were suppressed.

use crate::log_rate_limiter::LogRateLimiter;
use crate::metric;
use crate::metrics::Metrics;
use fulcrum_api::secret::TokenId;
use fulcrum_os::clock::Clock;
use fulcrum_types::RequestError;
use parking_lot::Mutex;
use prometheus::IntCounterVec;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use strum::VariantArray;

/// Maximum number of characters of a request's path in a log line.
const PATH_CHARS_MAX: usize = 100;

/// Why a call was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[derive(strum::IntoStaticStr, strum::VariantArray, thiserror::Error)]
#[strum(serialize_all = "snake_case")]
pub(super) enum Reason {
    #[error("no authorization header")]
    Missing,
    #[error("the authorization header is not `Bearer fulcrum_<id>_<secret>`")]
    Malformed,
    #[error("no such token; it was revoked or never existed")]
    Unknown,
    #[error("wrong secret for the token")]
    WrongSecret,
    #[error("the token has expired")]
    Expired,
    #[error("this service has not received any tokens yet; check its connection to the metadata store")]
    NoTokensKnown,
    #[error("too few shard-nodes have vouched for the stored tokens; start a majority")]
    UntrustedMetadata,
    #[error(
        "the caller did not send the cluster's internal secret; compare auth.internal_secret_file of all services: \
         the secret must be the same"
    )]
    NotInternal,
    /// The caller was authenticated but lacks a right.
    #[error("the token lacks a right")]
    Denied,
}

impl Reason {
    fn label(self) -> &'static str {
        self.into()
    }
}

pub(super) struct RejectionLog {
    clock: Arc<dyn Clock>,
    count: IntCounterVec,
    limiter: Mutex<LogRateLimiter>,
}

impl fmt::Debug for RejectionLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RejectionLog").finish_non_exhaustive()
    }
}

impl RejectionLog {
    pub(super) fn new(metrics: &Metrics, clock: Arc<dyn Clock>) -> Self {
        let count: IntCounterVec = metrics.add(metric!(
            "fulcrum_auth_refused_total",
            IntCounterVec[reason],
            "Rejected calls, by reason. The reason `denied` means that the token lacks a right."
        ));
        for reason in Reason::VARIANTS {
            count.with_label_values(&[reason.label()]);
        }
        Self { clock, count, limiter: Mutex::default() }
    }

    /// Records a rejected call. `id` is the id of the call's token, if that id is well-formed. The secret is never
    /// logged.
    pub(super) fn record_unauthenticated(
        &self,
        reason: Reason,
        id: Option<&str>,
        peer: Option<SocketAddr>,
        path: &str,
    ) {
        if self.count_and_admit(reason) {
            let peer = peer.map_or_else(|| "unknown".to_owned(), |peer| peer.to_string());
            let path: String = path.chars().take(PATH_CHARS_MAX).collect();
            tracing::warn!(%reason, token = id.unwrap_or("-"), %peer, %path, "rejected a call: authentication failed");
        }
    }

    /// Records a call that lacked a right. The log line also names the token.
    pub(super) fn record_denied(&self, id: TokenId, name: &str, error: &RequestError) {
        if self.count_and_admit(Reason::Denied) {
            tracing::warn!(token = %id, name, %error, "rejected a call: the token lacks a right");
        }
    }

    /// Increments the rejection metric. Returns whether the rate limit allows a log line for this call.
    fn count_and_admit(&self, reason: Reason) -> bool {
        self.count.with_label_values(&[reason.label()]).inc();
        let now = self.clock.now().mono;
        let mut limiter = self.limiter.lock();
        let (may_log, left_out) = limiter.one_more(now);
        if left_out > 0 {
            tracing::warn!(left_out, "suppressed log lines about rejected calls");
        }
        may_log
    }
}
