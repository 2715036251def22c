//! Formats log lines, and makes them [harmless](crate::messages). A line of a traced request ends with the field
//! `trace_id`.
//!
//! The *current trace* is the trace of the request that a task works on. It is independent of the spans, so that a line
//! also has the id before the request's span begins, and in a process without a collector.

use super::LogFormat;
use crate::messages::{harmless_json, harmless_line};
use fulcrum_api::trace;
use fulcrum_types::TraceContext;
use std::cell::Cell;
use tokio::task::futures::TaskLocalFuture;
use tracing::Event;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::{self, FmtContext, FormatEvent, FormatFields, MakeWriter};
use tracing_subscriber::{Layer, Registry};

tokio::task_local! {
    static CURRENT: Cell<Option<TraceContext>>;
}

/// A future that runs with a current trace.
pub type WithTrace<F> = TaskLocalFuture<Cell<Option<TraceContext>>, F>;

/// Runs a future with `trace` as the current trace. Tasks that it spawns do not inherit the trace.
pub fn with_trace<F: Future>(trace: Option<TraceContext>, work: F) -> WithTrace<F> {
    CURRENT.scope(Cell::new(trace), work)
}

/// Runs `work` with `trace` as the current trace. Without a trace, this only calls `work`.
pub fn in_trace<T>(trace: Option<TraceContext>, work: impl FnOnce() -> T) -> T {
    if trace.is_none() {
        return work();
    }
    CURRENT.sync_scope(Cell::new(trace), work)
}

/// Returns the current trace, if there is one.
#[must_use]
pub fn current_trace() -> Option<TraceContext> {
    CURRENT.try_with(Cell::get).ok().flatten()
}

/// Replaces the current trace for the rest of the enclosing [`with_trace`]. Has no effect outside of it.
pub(crate) fn replace_current_trace(trace: TraceContext) {
    let _ = CURRENT.try_with(|current| current.set(Some(trace)));
}

/// Returns the layer that writes the events which `filter` selects. It sees no spans.
pub(super) fn layer(
    format: LogFormat,
    filter: Targets,
    output: impl for<'a> MakeWriter<'a> + Send + Sync + 'static,
    has_colours: bool,
) -> Box<dyn Layer<Registry> + Send + Sync> {
    let lines = fmt::layer().with_writer(output).with_ansi(has_colours);
    let lines = match format {
        LogFormat::Human => {
            let lines = lines.fmt_fields(HarmlessFields);
            lines.map_event_format(|inner| LineFormat { inner: inner.with_ansi(has_colours), format }).boxed()
        }
        LogFormat::Json => {
            lines.json().flatten_event(true).map_event_format(|inner| LineFormat { inner, format }).boxed()
        }
    };
    lines.with_filter(filter.with_target(trace::TARGET, LevelFilter::OFF)).boxed()
}

/// The fields of a text line. The whole line cannot be escaped, because it has colours.
struct HarmlessFields;

impl<'a> FormatFields<'a> for HarmlessFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'a>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&harmless_line(&text))
    }
}

/// Appends the id of the current trace to the lines of `inner`, and makes a line of JSON harmless.
struct LineFormat<E> {
    inner: E,
    format: LogFormat,
}

impl<N, E> FormatEvent<Registry, N> for LineFormat<E>
where
    N: for<'a> FormatFields<'a> + 'static,
    E: FormatEvent<Registry, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, Registry, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> std::fmt::Result {
        let mut line = String::new();
        self.inner.format_event(context, Writer::new(&mut line), event)?;
        let line = line.trim_end();
        match (self.format, current_trace().map(TraceContext::trace_id)) {
            (LogFormat::Human, None) => writeln!(writer, "{line}"),
            (LogFormat::Human, Some(id)) => writeln!(writer, "{line} trace_id={id}"),
            (LogFormat::Json, None) => writeln!(writer, "{}", harmless_json(line)),
            (LogFormat::Json, Some(id)) => {
                let fields = harmless_json(line.strip_suffix('}').ok_or(std::fmt::Error)?);
                writeln!(writer, r#"{fields},"trace_id":"{id}"}}"#)
            }
        }
    }
}
