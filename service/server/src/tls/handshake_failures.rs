//! Counts rejected connections by reason, and logs them at a limited rate.

use crate::log_rate_limiter::LogRateLimiters;
use crate::metrics::gauge;
use fulcrum_api::tls::explain::{HUNG_UP, HandshakeFailure};
use std::net::SocketAddr;

crate::declare_metrics! {
    #[derive(Debug)]
    pub(super) struct HandshakeFailures("fulcrum_tls_") {
        refused_total: IntCounterVec[reason] = "Connections rejected during the TLS handshake, by reason.",
        certificate_expires_seconds: IntGauge = "Expiry of this process's certificate, as a Unix time in seconds.",
        accepts_plain_text: IntGauge = "1 while `tls.transition` says that this process or etcd accepts plain text.",
    }
    with(_registry) {
        log_limiters: LogRateLimiters = LogRateLimiters::default(),
    }
}

impl HandshakeFailures {
    pub(super) fn set_certificate_expiry(&self, not_after: Option<u64>) {
        self.certificate_expires_seconds.set(not_after.map_or(i64::MAX, gauge));
    }

    pub(super) fn set_accepts_plain_text(&self, accepts: bool) {
        self.accepts_plain_text.set(accepts.into());
    }

    pub(super) fn record(&self, peer: SocketAddr, failure: HandshakeFailure, error: &dyn std::fmt::Display) {
        self.refused_total.with_label_values(&[failure.reason]).inc();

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
