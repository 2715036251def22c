//! Writes logs to standard error, and sends traces to an OpenTelemetry collector if one is configured.
//!
//! Completed spans wait in a bounded queue. A separate thread sends them by OTLP. If the queue is full, spans are
//! dropped. A slow or missing collector does not affect the service.

mod export;
mod log_lines;
mod sampler;
mod spans;
mod variables;

pub(crate) use log_lines::replace_current_trace;
pub use log_lines::{WithTrace, current_trace, in_trace, with_trace};
pub use spans::{SpanAttributes, span_layer};

use export::{EXPORT_DEADLINE, collector, exporter};
use fulcrum_api::config::{ConfigError, Validate, invalid};
use fulcrum_metadata::error::StartError;
use fulcrum_os::entropy::random_u64;
use opentelemetry::KeyValue;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::resource::EnvResourceDetector;
use opentelemetry_sdk::trace::SdkTracerProvider;
use sampler::Sampler;
use serde::{Deserialize, Serialize};
use std::io::IsTerminal;
use std::sync::OnceLock;
use std::time::Duration;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use variables::Variables;

const DEFAULT_SAMPLER: Sampler = Sampler::ParentBased(0.01);

/// The sampler of this process. Unset without a collector.
static SAMPLER: OnceLock<Sampler> = OnceLock::new();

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

fulcrum_api::declare_section! {
    /// Configuration of logs and traces.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    pub struct TelemetryConfig {
        /// The events to log: a level such as `info`, or levels by module, as in `info,fulcrum_router=debug`.
        pub filter: String,
        /// The format of log lines: `human` or `json`.
        pub format: LogFormat,
        /// The OTLP endpoint for traces (gRPC), for example `http://127.0.0.1:4317`. Default: the variable
        /// `OTEL_EXPORTER_OTLP_ENDPOINT`. Without either, no traces are sent. With `https`, the process trusts the
        /// authorities of the system, or those in the variable `SSL_CERT_FILE`.
        pub otlp_endpoint: Option<String>,
        /// The sampling ratio for traces that start in this process, from 0 to 1. A request that already belongs to a
        /// trace keeps its sender's sampling decision. Default: the variable `OTEL_TRACES_SAMPLER`, or else 0.01.
        pub trace_ratio: Option<f64>,
        /// The name of this process in traces (`service.instance.id`). The default is the node's name on a shard-node,
        /// and a random name elsewhere.
        pub instance: Option<String>,
    }
}

impl Default for TelemetryConfig {
    fn default() -> Self {
        Self {
            filter: "info".to_owned(),
            format: LogFormat::Human,
            otlp_endpoint: None,
            trace_ratio: None,
            instance: None,
        }
    }
}

impl TelemetryConfig {
    fn targets(&self) -> Result<Targets, ConfigError> {
        self.filter.parse::<Targets>().map_err(|error| invalid("telemetry.filter", error.to_string()))
    }

    fn endpoint(&self, variables: &mut Variables) -> Option<String> {
        self.otlp_endpoint.clone().or_else(|| variables.endpoint())
    }

    fn sampler(&self, variables: &mut Variables) -> Sampler {
        self.trace_ratio.map(Sampler::ParentBased).or_else(|| variables.sampler()).unwrap_or(DEFAULT_SAMPLER)
    }
}

impl Validate for TelemetryConfig {
    fn validate(&self) -> Result<(), ConfigError> {
        self.targets()?;
        if let Some(endpoint) = &self.otlp_endpoint {
            collector(endpoint)?;
        }
        if let Some(ratio) = self.trace_ratio
            && !(0.0..=1.0).contains(&ratio)
        {
            return Err(invalid("telemetry.trace_ratio", format!("{ratio} is out of range; use 0 to 1")));
        }
        Ok(())
    }
}

/// Keeps telemetry running. Sends the remaining traces on shutdown or when dropped.
#[derive(Debug)]
#[must_use = "traces are no longer sent after the guard is dropped"]
pub struct TelemetryGuard {
    provider: Option<SdkTracerProvider>,
}

impl TelemetryGuard {
    /// Sends the remaining traces, within 3 s. Waits on a separate thread, because the exporter cannot send while the
    /// Tokio runtime is blocked.
    pub async fn shutdown(mut self) {
        if let Some(provider) = self.provider.take() {
            let sent = tokio::task::spawn_blocking(move || provider.shutdown_with_timeout(EXPORT_DEADLINE)).await;
            if !matches!(sent, Ok(Ok(()))) {
                tracing::warn!("cannot send the last traces; they are lost");
            }
        }
    }
}

impl Drop for TelemetryGuard {
    fn drop(&mut self) {
        if let Some(provider) = &self.provider {
            // `drop` has no way to report an error.
            let _ = provider.shutdown_with_timeout(Duration::from_millis(200));
        }
    }
}

/// Initialises logs and traces for this process. Call it only once, within a Tokio runtime.
///
/// # Errors
/// The configuration is invalid, or telemetry is already initialised.
pub fn init(service: &'static str, config: &TelemetryConfig) -> Result<TelemetryGuard, StartError> {
    config.validate()?;
    let has_colours = std::io::stderr().is_terminal();
    let mut layers = vec![log_lines::layer(config.format, config.targets()?, std::io::stderr, has_colours)];

    let mut guard = TelemetryGuard { provider: None };
    let mut variables = Variables::of_process();
    if let Some(endpoint) = config.endpoint(&mut variables) {
        let (layer, provider) = span_layer(exporter(&endpoint)?, resource(service, config, &variables));
        layers.push(layer);
        guard.provider = Some(provider);
    }

    let installed = tracing_subscriber::registry().with(layers).try_init();
    installed.map_err(|error| StartError::Config(format!("telemetry is already initialised: {error}")))?;
    if guard.provider.is_some() {
        SAMPLER.get_or_init(|| config.sampler(&mut variables));
    }
    for warning in variables.warnings {
        tracing::warn!("{warning}");
    }
    Ok(guard)
}

/// The sampler of this process. Without a collector, it starts no trace, and passes contexts on.
pub(crate) fn sampler() -> Sampler {
    SAMPLER.get().copied().unwrap_or(Sampler::ParentBased(0.0))
}

/// Tells the collector which process the spans come from. Later attributes replace earlier ones.
fn resource(service: &'static str, config: &TelemetryConfig, variables: &Variables) -> Resource {
    let instance = |name| KeyValue::new("service.instance.id", name);
    Resource::builder()
        .with_service_name(service)
        .with_attribute(instance(format!("{:016x}", random_u64())))
        .with_detector(Box::new(EnvResourceDetector::new()))
        .with_attributes(variables.service_name().map(|name| KeyValue::new("service.name", name)))
        .with_attributes(config.instance.clone().map(instance))
        .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
        .build()
}

#[cfg(test)]
mod tests;
