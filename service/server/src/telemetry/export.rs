//! Sends spans to the collector, and logs those that are lost on the way.

use crate::log_rate_limiter::LogRateLimiter;
use fulcrum_api::config::{ConfigError, invalid};
use fulcrum_api::error::chain_of;
use fulcrum_os::{Clock, SystemClock};
use opentelemetry_otlp::{WithExportConfig, WithTonicConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{BatchConfigBuilder, BatchSpanProcessor, SpanData, SpanExporter};
use parking_lot::Mutex;
use rustls::RootCertStore;
use std::time::Duration;
use tonic::transport::{ClientTlsConfig, Endpoint};

const SETTING: &str = "telemetry.otlp_endpoint";
/// Time limit for sending one batch of spans.
pub(super) const EXPORT_DEADLINE: Duration = Duration::from_secs(3);
/// Interval between two batches.
const EXPORT_EVERY: Duration = Duration::from_secs(1);
/// Maximum number of spans that wait to be sent.
const QUEUE_SPANS: usize = 8192;
const LOG_LIMIT: LogRateLimiter = LogRateLimiter::new(1, Duration::from_secs(60));

/// Returns the endpoint of the collector, without connecting. The check of the settings and the start share it.
pub(super) fn collector(url: &str) -> Result<Endpoint, ConfigError> {
    let no_address = || invalid(SETTING, format!("'{url}' is not an address; use for example http://127.0.0.1:4317"));
    let endpoint = Endpoint::from_shared(url.to_owned()).map_err(|_| no_address())?.timeout(EXPORT_DEADLINE);
    match endpoint.uri().scheme_str() {
        Some("http") => Ok(endpoint),
        Some("https") => {
            // Unreadable authorities must not stop the service. Each export then fails, and the log says so.
            let mut authorities = RootCertStore::empty();
            authorities.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            let host = endpoint.uri().host().unwrap_or_default().trim_matches(['[', ']']);
            let tls =
                ClientTlsConfig::new().trust_anchors(authorities.roots).domain_name(host).timeout(EXPORT_DEADLINE);
            endpoint.tls_config(tls).map_err(|error| invalid(SETTING, chain_of(error.to_string(), &error)))
        }
        _ => Err(no_address()),
    }
}

/// Creates the queue of spans and the thread that sends them to `url`.
pub(super) fn exporter(url: &str) -> Result<BatchSpanProcessor, ConfigError> {
    let batches =
        BatchConfigBuilder::default().with_max_queue_size(QUEUE_SPANS).with_scheduled_delay(EXPORT_EVERY).build();
    Ok(BatchSpanProcessor::builder(LoggingExporter::new(url)?).with_batch_config(batches).build())
}

/// Logs a failed export at most once a minute.
#[derive(Debug)]
struct LoggingExporter {
    inner: opentelemetry_otlp::SpanExporter,
    limiter: Mutex<LogRateLimiter>,
}

impl LoggingExporter {
    fn new(url: &str) -> Result<Self, ConfigError> {
        let channel = collector(url)?.connect_timeout(EXPORT_DEADLINE).connect_lazy();
        let builder = opentelemetry_otlp::SpanExporter::builder().with_tonic().with_channel(channel);
        let inner =
            builder.with_timeout(EXPORT_DEADLINE).build().map_err(|error| invalid(SETTING, error.to_string()))?;
        Ok(Self { inner, limiter: Mutex::new(LOG_LIMIT) })
    }
}

impl SpanExporter for LoggingExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let spans = batch.len();
        self.inner.export(batch).await.inspect_err(|error| {
            let (may_log, suppressed) = self.limiter.lock().one_more(SystemClock.now().mono);
            if may_log {
                tracing::warn!(%error, spans, suppressed, "cannot send spans; they are lost; check {SETTING} or OTEL_EXPORTER_OTLP_ENDPOINT");
            }
        })
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.inner.set_resource(resource);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_api::task;
    use std::sync::Arc;
    use tokio::io::AsyncReadExt;
    use tracing::instrument::WithSubscriber;

    #[tokio::test]
    async fn an_https_collector_gets_a_handshake_and_failed_exports_get_one_log_line() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let exporter = LoggingExporter::new(&format!("https://{}", listener.local_addr().unwrap())).unwrap();
        let first_byte = task::spawn(async move { listener.accept().await.unwrap().0.read_u8().await.unwrap() });

        let file = tempfile::NamedTempFile::new().unwrap();
        let log = tracing_subscriber::fmt().with_writer(Arc::new(file.reopen().unwrap())).finish();
        let (first, second) =
            async { tokio::join!(exporter.export(Vec::new()), exporter.export(Vec::new())) }.with_subscriber(log).await;
        assert!(first.is_err() && second.is_err());
        assert_eq!(first_byte.await.unwrap(), 22);
        let lines = std::fs::read_to_string(file.path()).unwrap();
        assert_eq!(lines.matches("cannot send spans").count(), 1, "{lines}");
    }
}
