//! Tests of the settings, the exported spans, sampling and log lines.

use super::*;
use fulcrum_api::trace::{self, SpanSide};
use fulcrum_types::{RequestError, TraceContext};
use opentelemetry::trace::{SpanId, SpanKind, Status};
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SpanData, SpanProcessor};
use std::collections::BTreeSet;
use std::sync::mpsc::{Receiver, Sender, channel};
use tempfile::NamedTempFile;
use tracing::subscriber::DefaultGuard;

const PARENT: TraceContext = TraceContext { trace: 0xabc, span: 6, sampled: true };

#[derive(Debug)]
struct SpanSender(Sender<SpanData>);

impl SpanProcessor for SpanSender {
    fn on_start(&self, _: &mut opentelemetry_sdk::trace::Span, _: &opentelemetry::Context) {}

    fn on_end(&self, span: SpanData) {
        self.0.send(span).unwrap();
    }

    fn force_flush(&self) -> OTelSdkResult {
        Ok(())
    }

    fn shutdown_with_timeout(&self, _: Duration) -> OTelSdkResult {
        Ok(())
    }
}

/// The spans and the log of this thread. The log filter is `warn`, unless a test chooses another.
struct Recording {
    _subscriber: DefaultGuard,
    spans: Receiver<SpanData>,
    log: NamedTempFile,
}

impl Recording {
    fn start() -> Self {
        Self::with_log(LogFormat::Human, "warn")
    }

    fn with_log(format: LogFormat, filter: &str) -> Self {
        let log = NamedTempFile::new().unwrap();
        let lines = log_lines::layer(format, filter.parse().unwrap(), log.reopen().unwrap(), false);
        let (sender, spans) = channel();
        let (layer, _) = span_layer(SpanSender(sender), Resource::builder_empty().build());
        let subscriber = tracing_subscriber::registry().with(vec![lines, layer]);
        Self { _subscriber: tracing::subscriber::set_default(subscriber), spans, log }
    }

    fn spans(&self) -> Vec<SpanData> {
        self.spans.try_iter().collect()
    }

    fn lines(&self) -> Vec<String> {
        std::fs::read_to_string(self.log.path()).unwrap().lines().map(str::to_owned).collect()
    }
}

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
    refused(|c| c.otlp_endpoint = Some("ftp://collector".to_owned()), "telemetry.otlp_endpoint");
    refused(|c| c.trace_ratio = Some(1.5), "telemetry.trace_ratio");
    refused(|c| c.trace_ratio = Some(f64::NAN), "telemetry.trace_ratio");
}

/// Only this test may call `init`, because `init` succeeds only once per process.
#[tokio::test]
async fn a_missing_collector_does_not_block_the_service() {
    let otlp_endpoint = Some("http://127.0.0.1:9".to_owned());
    // Telemetry is global. It must not log or trace the calls of other tests.
    let config = TelemetryConfig { otlp_endpoint, filter: "off".into(), trace_ratio: Some(0.0), ..Default::default() };
    let guard = init("test", &config).unwrap();
    let span = trace::root(SpanSide::Client, "span without a collector");
    assert!(span.context().is_some());
    span.end(None);
    assert!(init("test", &TelemetryConfig::default()).is_err());
    tokio::time::timeout(EXPORT_DEADLINE * 2, guard.shutdown()).await.unwrap();
}

#[test]
fn a_child_span_lies_within_its_parent_and_has_an_outcome() {
    let recording = Recording::start();
    let parent = trace::root(SpanSide::Server, "parent");
    parent.set_number("fulcrum.group", 7);
    let context = parent.context().unwrap();
    let mut child = trace::follow(SpanSide::Client, "child", Some(context));
    child.event(|| "retried".into());
    child.end(Some(&RequestError::Fenced));
    parent.end(None);

    let [child, parent] = <[SpanData; 2]>::try_from(recording.spans()).unwrap();
    assert_eq!((parent.span_context.span_id(), parent.parent_span_id), (context.span.into(), SpanId::INVALID));
    assert_eq!((child.span_context.trace_id(), child.parent_span_id), (context.trace.into(), context.span.into()));
    assert_eq!((&*parent.name, &parent.span_kind), ("parent", &SpanKind::Server));
    assert_eq!((&*child.events[0].name, &child.span_kind), ("retried", &SpanKind::Client));
    let event_time = child.events[0].timestamp;
    assert!([parent.start_time, child.start_time, event_time, child.end_time, parent.end_time].is_sorted());

    assert_eq!(child.status, Status::error(RequestError::Fenced.to_string()));
    assert_eq!(child.attributes, [KeyValue::new("error.type", "FENCED"), KeyValue::new("fulcrum.outcome", "FENCED")]);
    assert_eq!(parent.attributes, [KeyValue::new("fulcrum.group", 7), KeyValue::new("fulcrum.outcome", "ok")]);
}

#[test]
fn a_dropped_span_counts_as_cancelled_and_a_discarded_span_is_not_exported() {
    let recording = Recording::start();
    trace::follow(SpanSide::Internal, "discarded", Some(PARENT)).discard();
    drop(trace::follow(SpanSide::Internal, "dropped", Some(PARENT)));
    let [dropped] = <[SpanData; 1]>::try_from(recording.spans()).unwrap();
    assert_eq!(dropped.attributes, [KeyValue::new("fulcrum.outcome", "cancelled")]);
}

#[test]
fn a_span_ends_at_its_last_event_only_on_request() {
    let recording = Recording::start();
    let mut early = trace::follow(SpanSide::Client, "early", Some(PARENT));
    let mut late = trace::follow(SpanSide::Client, "late", Some(PARENT));
    early.event(|| "acknowledged".into());
    late.event(|| "acknowledged".into());
    trace::follow(SpanSide::Internal, "between", Some(PARENT)).end(None);
    early.end_at_last_event();
    late.end(None);

    let [between, early, late] = <[SpanData; 3]>::try_from(recording.spans()).unwrap();
    assert!([early.end_time, between.start_time, between.end_time, late.end_time].is_sorted());
}

#[test]
fn the_ratio_determines_how_many_traces_start() {
    let recording = Recording::start();
    for (ratio, least, most) in [(0.0, 0, 0), (0.1, 700, 1300), (1.0, 10_000, 10_000)] {
        (0..10_000).for_each(|_| drop(Sampler::ParentBased(ratio).begin("one", None)));
        let begun = recording.spans();
        assert!((least..=most).contains(&begun.len()), "{ratio}: {}", begun.len());
        let ids: BTreeSet<_> = begun.iter().map(|span| span.span_context.trace_id().to_bytes()).collect();
        assert_eq!(ids.len(), begun.len());
    }
}

#[test]
fn the_decision_of_the_parent_overrides_the_ratio() {
    let recording = Recording::start();
    Sampler::ParentBased(1.0).begin("unsampled", Some(TraceContext { sampled: false, ..PARENT })).end(None);
    Sampler::ParentBased(0.0).begin("sampled", Some(PARENT)).end(None);
    let [span] = <[SpanData; 1]>::try_from(recording.spans()).unwrap();
    assert_eq!((&*span.name, span.parent_span_is_remote), ("sampled", true));
}

#[test]
fn a_sampler_by_trace_id_overrides_the_decision_of_the_parent() {
    let recording = Recording::start();
    Sampler::ByTraceId(0.5).begin("low id", Some(TraceContext { sampled: false, ..PARENT })).end(None);
    Sampler::ByTraceId(0.5).begin("high id", Some(TraceContext { trace: u128::MAX, ..PARENT })).end(None);
    Sampler::ByTraceId(0.0).begin("always off", Some(PARENT)).end(None);
    Sampler::ByTraceId(1.0)
        .begin("always on", Some(TraceContext { trace: u128::MAX, span: 6, sampled: false }))
        .end(None);
    let names: Vec<_> = recording.spans().into_iter().map(|span| span.name).collect();
    assert_eq!(names, ["low id", "always on"]);
}

#[test]
fn the_span_of_a_call_has_the_system_the_full_method_and_the_status_code() {
    const METHOD: &str = "fulcrum.v1.Kv/Get";
    let recording = Recording::start();
    let call = |side| trace::follow(side, METHOD, Some(PARENT));
    call(SpanSide::Server).end(None);
    call(SpanSide::Server).end(Some(&RequestError::Overloaded));
    call(SpanSide::Server).end(Some(&RequestError::Unauthenticated));
    call(SpanSide::Client).end_with_error(trace::SpanError { code: "UNREACHABLE", reason: String::new() });
    drop(call(SpanSide::Client));

    let of_rpc = |span: SpanData| span.attributes.into_iter().filter(|one| one.key.as_str().starts_with("rpc."));
    let found: Vec<Vec<_>> = recording.spans().into_iter().map(|span| of_rpc(span).collect()).collect();
    let expected = ["OK", "RESOURCE_EXHAUSTED", "UNAUTHENTICATED", "UNAVAILABLE", "CANCELLED"].map(|status| {
        [("rpc.system.name", "grpc"), ("rpc.method", METHOD), ("rpc.status_code", status)]
            .map(|(name, value)| KeyValue::new(name, value))
    });
    assert_eq!(found, expected);
}

/// Logs one line in a trace and one outside, while a span with an event is open.
fn two_lines(format: LogFormat) -> [String; 2] {
    let recording = Recording::with_log(format, "trace");
    let mut span = trace::follow(SpanSide::Server, "span", Some(PARENT));
    span.event(|| "not a log line".into());
    in_trace(span.context(), || tracing::info!(target: "test", group = 7, "inside"));
    tracing::info!(target: "test", group = 7, "outside");
    span.end(None);

    assert_eq!(recording.spans()[0].events.len(), 1, "log lines must not become events of spans");
    recording.lines().try_into().unwrap()
}

#[test]
fn a_text_line_of_a_traced_request_gains_only_the_trace_id() {
    let [inside, outside] = two_lines(LogFormat::Human);
    assert!(inside.ends_with(&format!(" INFO test: inside group=7 trace_id={}", PARENT.trace_id())), "{inside}");
    assert!(outside.ends_with(" INFO test: outside group=7"), "{outside}");
}

#[test]
fn a_json_line_of_a_traced_request_gains_only_the_trace_id() {
    let [inside, outside] = two_lines(LogFormat::Json).map(|line| {
        let mut fields: serde_json::Map<_, _> = serde_json::from_str(&line).unwrap();
        fields.remove("timestamp").unwrap();
        serde_json::Value::Object(fields)
    });
    let id = PARENT.trace_id();
    let expected =
        serde_json::json!({"level": "INFO", "target": "test", "message": "inside", "group": 7, "trace_id": id});
    assert_eq!(inside, expected);
    assert_eq!(outside, serde_json::json!({"level": "INFO", "target": "test", "message": "outside", "group": 7}));
}

#[test]
fn a_log_line_has_no_secret_and_no_control_code() {
    let hostile = format!("fulcrum_root_{} http://user:hunter2@host a\nb\u{9b}\x1b[2J", "5e".repeat(32));
    for format in [LogFormat::Human, LogFormat::Json] {
        let recording = Recording::with_log(format, "info");
        for trace in [None, Some(PARENT)] {
            in_trace(trace, || tracing::info!(shown = %hostile, quoted = hostile, "{hostile}"));
        }
        let lines: [String; 2] = recording.lines().try_into().unwrap();
        for line in lines {
            assert_eq!(line.matches("fulcrum_root_*** http://user:***@host a\\nb").count(), 3, "{line}");
            assert!(!line.contains(char::is_control), "{line:?}");
            assert!(format == LogFormat::Human || serde_json::from_str::<serde_json::Value>(&line).is_ok(), "{line}");
        }
    }
}
