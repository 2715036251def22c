//! Writes logs to standard error, and sends traces to an OpenTelemetry collector if one is configured.
//!
//! Completed spans wait in a bounded queue. A separate thread sends them by OTLP. If the queue is full, spans are
//! dropped, and the log says so once. A slow or missing collector does not affect the service.

use fulcrum_api::config::{ConfigError, Validate, invalid};
use fulcrum_api::trace::{self, FinishedSpan, Recorder, Sink, SpanSide, Value};
use fulcrum_metadata::error::StartError;
use fulcrum_os::entropy::random_u64;
use opentelemetry::trace::{Event, SpanContext, SpanId, SpanKind, Status, TraceFlags, TraceState};
use opentelemetry::{InstrumentationScope, KeyValue};
use opentelemetry_otlp::{SpanExporter, WithExportConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, SpanData, SpanEvents, SpanLinks, SpanProcessor,
};
use serde::{Deserialize, Serialize};
use std::io::IsTerminal;
use std::sync::Arc;
use std::time::Duration;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Registry, fmt};

/// Time limit for sending one batch of spans.
const EXPORT_DEADLINE: Duration = Duration::from_secs(3);
/// Interval between two batches.
const EXPORT_EVERY: Duration = Duration::from_secs(1);
/// Maximum number of spans that wait to be sent.
const QUEUE_SPANS: usize = 8192;
/// Default sampling ratio for traces that start in this process.
const DEFAULT_TRACE_RATIO: f64 = 0.01;

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Human,
    /// One JSON object per line.
    Json,
}

/// Configuration of logs and traces.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TelemetryConfig {
    /// The events to log: a level such as `info`, or levels by module, as in `info,fulcrum_router=debug`.
    pub filter: String,
    /// The format of log lines: `human` or `json`.
    pub format: LogFormat,
    /// The OTLP endpoint for traces (gRPC), for example `http://127.0.0.1:4317`. If unset, no traces are sent.
    pub otlp_endpoint: Option<String>,
    /// The sampling ratio for traces that start in this process, from 0 to 1. A request that already belongs to a trace
    /// keeps its sender's sampling decision.
    pub trace_ratio: f64,
    /// The name of this process in traces (`service.instance.id`). The default is the node's name on a shard-node, and
    /// a random name elsewhere.
    pub instance: Option<String>,
}

impl Default for TelemetryConfig {
    fn default() -> Self {
        Self {
            filter: "info".to_owned(),
            format: LogFormat::Human,
            otlp_endpoint: None,
            trace_ratio: DEFAULT_TRACE_RATIO,
            instance: None,
        }
    }
}

impl TelemetryConfig {
    fn targets(&self) -> Result<Targets, ConfigError> {
        self.filter.parse::<Targets>().map_err(|error| invalid("telemetry.filter", error.to_string()))
    }
}

impl Validate for TelemetryConfig {
    fn validate(&self) -> Result<(), ConfigError> {
        self.targets()?;
        if let Some(endpoint) = &self.otlp_endpoint {
            let uri: Result<http::Uri, _> = endpoint.parse();
            if !uri.is_ok_and(|uri| uri.scheme().is_some() && uri.authority().is_some()) {
                let reason = format!("'{endpoint}' is not an address; use for example http://127.0.0.1:4317");
                return Err(invalid("telemetry.otlp_endpoint", reason));
            }
        }
        if !(0.0..=1.0).contains(&self.trace_ratio) {
            return Err(invalid("telemetry.trace_ratio", format!("{} is out of range; use 0 to 1", self.trace_ratio)));
        }
        Ok(())
    }
}

/// Keeps telemetry running. Sends the remaining traces on shutdown or when dropped.
#[derive(Debug)]
#[must_use = "traces are no longer sent after the guard is dropped"]
pub struct TelemetryGuard {
    exporter: Option<Arc<BatchSpanProcessor>>,
}

impl TelemetryGuard {
    /// Sends the remaining traces, within 3 s. Waits on a separate thread, because the exporter cannot send while the
    /// Tokio runtime is blocked.
    pub async fn shutdown(mut self) {
        if let Some(exporter) = self.exporter.take() {
            let sent = tokio::task::spawn_blocking(move || exporter.shutdown_with_timeout(EXPORT_DEADLINE)).await;
            if !matches!(sent, Ok(Ok(()))) {
                tracing::warn!("cannot send the last traces; they are lost");
            }
        }
    }
}

impl Drop for TelemetryGuard {
    fn drop(&mut self) {
        if let Some(exporter) = &self.exporter {
            // `drop` has no way to report an error.
            let _ = exporter.shutdown_with_timeout(Duration::from_millis(200));
        }
    }
}

/// Initialises logs and traces for this process. Call it only once. With an OTLP endpoint, call it within a Tokio
/// runtime.
///
/// # Errors
/// The configuration is invalid, or telemetry is already initialised.
pub fn init(service: &'static str, config: &TelemetryConfig) -> Result<TelemetryGuard, StartError> {
    config.validate()?;
    let filter = config.targets()?;
    let already_initialised =
        |error: &dyn std::fmt::Display| StartError::Config(format!("telemetry is already initialised: {error}"));

    // Logs.
    let lines = fmt::layer().with_writer(std::io::stderr).with_ansi(std::io::stderr().is_terminal());
    let lines: Box<dyn Layer<Registry> + Send + Sync> = match config.format {
        LogFormat::Human => lines.boxed(),
        LogFormat::Json => lines.json().flatten_event(true).boxed(),
    };
    let layers = tracing_subscriber::registry().with(lines).with(filter);
    layers.try_init().map_err(|error| already_initialised(&error))?;

    // Traces. Without a collector, no recorder is installed.
    let Some(endpoint) = config.otlp_endpoint.as_deref() else {
        return Ok(TelemetryGuard { exporter: None });
    };
    let exporter = Arc::new(exporter(service, endpoint, config)?);
    let recorder = Recorder::new(Otlp(exporter.clone()), config.trace_ratio);
    trace::install(recorder).map_err(|error| already_initialised(&error))?;
    Ok(TelemetryGuard { exporter: Some(exporter) })
}

/// Creates the queue of spans and the thread that sends them to `endpoint`.
fn exporter(service: &'static str, endpoint: &str, config: &TelemetryConfig) -> Result<BatchSpanProcessor, StartError> {
    let exporter = SpanExporter::builder().with_tonic().with_endpoint(endpoint).with_timeout(EXPORT_DEADLINE).build();
    let exporter = exporter.map_err(|error| invalid("telemetry.otlp_endpoint", error.to_string()))?;
    let batches =
        BatchConfigBuilder::default().with_max_queue_size(QUEUE_SPANS).with_scheduled_delay(EXPORT_EVERY).build();
    let mut processor = BatchSpanProcessor::builder(exporter).with_batch_config(batches).build();

    // The resource tells the collector which process the spans come from.
    let instance = config.instance.clone().unwrap_or_else(|| format!("{:016x}", random_u64()));
    let attributes =
        [KeyValue::new("service.instance.id", instance), KeyValue::new("service.version", env!("CARGO_PKG_VERSION"))];
    let resource = Resource::builder().with_service_name(service).with_attributes(attributes);
    processor.set_resource(&resource.build());
    Ok(processor)
}

/// Sends spans to an OpenTelemetry collector.
struct Otlp(Arc<BatchSpanProcessor>);

impl Sink for Otlp {
    fn take(&self, record: FinishedSpan) {
        self.0.on_end(span_data(record));
    }
}

/// Converts a span of Fulcrum's own recorder to the type of the OpenTelemetry library.
fn span_data(record: FinishedSpan) -> SpanData {
    let context = record.context;
    let flags = TraceFlags::new(u8::from(context.sampled));
    let mut events = SpanEvents::default();
    events.events = record.events.into_iter().map(|(time, name)| Event::new(name, time, Vec::new(), 0)).collect();

    // OpenTelemetry has only signed integers.
    let attributes = record.attributes.into_iter().map(|(name, value)| match value {
        Value::Text(text) => KeyValue::new(name, text),
        Value::Number(number) => KeyValue::new(name, i64::try_from(number).unwrap_or(i64::MAX)),
    });
    let mut attributes: Vec<KeyValue> = attributes.collect();

    // By the conventions of OpenTelemetry, a failed span has its error code in the attribute `error.type`.
    let status = match record.failed {
        Some(failed) => {
            attributes.push(KeyValue::new("error.type", failed.code));
            Status::error(failed.reason)
        }
        None => Status::Unset,
    };

    SpanData {
        span_context: SpanContext::new(context.trace.into(), context.span.into(), flags, false, TraceState::default()),
        parent_span_id: record.parent.map_or(SpanId::INVALID, Into::into),
        parent_span_is_remote: record.kind == SpanSide::Server,
        span_kind: match record.kind {
            SpanSide::Client => SpanKind::Client,
            SpanSide::Server => SpanKind::Server,
            SpanSide::Internal => SpanKind::Internal,
        },
        name: record.name.into(),
        start_time: record.start,
        end_time: record.end,
        attributes,
        dropped_attributes_count: 0,
        events,
        links: SpanLinks::default(),
        status,
        instrumentation_scope: InstrumentationScope::builder("fulcrum").build(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(change: impl FnOnce(&mut TelemetryConfig), key: &str) {
        let mut config = TelemetryConfig::default();
        change(&mut config);
        let message = config.validate().unwrap_err().to_string();
        assert!(message.contains(key), "{message}");
    }

    #[test]
    fn errors_about_invalid_settings_name_the_key() {
        assert_eq!(TelemetryConfig::default().validate(), Ok(()));
        refused(|c| c.filter = "fulcrum=loudly".to_owned(), "telemetry.filter");
        refused(|c| c.otlp_endpoint = Some("nowhere".to_owned()), "telemetry.otlp_endpoint");
        refused(|c| c.trace_ratio = 1.5, "telemetry.trace_ratio");
        refused(|c| c.trace_ratio = f64::NAN, "telemetry.trace_ratio");
    }

    /// Only this test may call `init`, because `init` succeeds only once per process.
    #[tokio::test]
    async fn a_missing_collector_does_not_block_the_service() {
        let config = TelemetryConfig { otlp_endpoint: Some("http://127.0.0.1:9".to_owned()), ..Default::default() };
        let guard = init("test", &config).unwrap();
        let span = trace::wanted(SpanSide::Client, "span without a collector");
        assert!(span.is_recorded());
        span.end(None);
        assert!(init("test", &TelemetryConfig::default()).is_err());
        tokio::time::timeout(EXPORT_DEADLINE * 2, guard.shutdown()).await.unwrap();
    }
}
