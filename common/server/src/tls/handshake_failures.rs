//! Counts rejected connections by reason, and logs them at a limited rate.

use crate::log_rate_limiter::LogRateLimiters;
use crate::metrics::{MetricError, Metrics};
use fulcrum_api::tls::explain::{HUNG_UP, HandshakeFailure};
use prometheus::{IntCounterVec, IntGauge};
use std::net::SocketAddr;

#[derive(Debug)]
pub(super) struct HandshakeFailures {
    count: IntCounterVec,
    expires: IntGauge,
    log_limiters: LogRateLimiters,
}

impl HandshakeFailures {
    pub(super) fn new(metrics: &Metrics) -> Result<Self, MetricError> {
        let expires = metrics.gauge(
            "fulcrum_tls_certificate_expires_seconds",
            "Expiry of this process's certificate, as a Unix time in seconds.",
            &[],
        )?;
        Ok(Self {
            count: metrics.counter(
                "fulcrum_tls_refused_total",
                "Connections rejected during the TLS handshake, by reason.",
                &["reason"],
            )?,
            expires: expires.with_label_values(&[] as &[&str]),
            log_limiters: LogRateLimiters::default(),
        })
    }

    pub(super) fn expires(&self, not_after: Option<u64>) {
        let never = i64::MAX;
        self.expires.set(not_after.map_or(never, |seconds| i64::try_from(seconds).unwrap_or(never)));
    }

    pub(super) fn record(&self, peer: SocketAddr, failure: HandshakeFailure, error: &dyn std::fmt::Display) {
        self.count.with_label_values(&[failure.reason]).inc();
        // Port probes always hang up before the handshake, so log this only at debug level.
        if failure == HUNG_UP {
            return tracing::debug!(%peer, %error, "a connection ended before the TLS handshake was complete");
        }
        let Some(suppressed) = self.log_limiters.admits(failure.reason) else {
            return;
        };
        if suppressed > 0 {
            tracing::warn!(
                suppressed,
                reason = failure.reason,
                "suppressed log lines about rejected connections; see fulcrum_tls_refused_total"
            );
        }
        tracing::warn!(%peer, reason = failure.reason, %error, "rejected a connection: {}", failure.message);
    }
}
