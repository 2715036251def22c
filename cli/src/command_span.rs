//! `--trace`: traces the command. The command is the root span, and all its requests belong to the same trace.

use crate::context::{COMMAND_TRACE, CommandResult, note};
use fulcrum_api::trace::{self, Span, SpanError, SpanSide};

/// The span of a traced command.
pub(crate) struct CommandSpan(Span);

/// Starts the root span, and makes it the parent of all requests.
pub(crate) fn begin() -> CommandSpan {
    let span = trace::root(SpanSide::Internal, "fulcrum");
    if let Some(context) = span.context() {
        COMMAND_TRACE.get_or_init(|| context);
    }
    CommandSpan(span)
}

impl CommandSpan {
    /// Ends the span and prints the trace id to standard error.
    pub(crate) fn end(self, result: &CommandResult) {
        if let Some(context) = self.0.context() {
            note(format!("trace {}", context.trace_id()));
        }
        match result {
            Ok(_) => self.0.end(None),
            Err(failure) => self.0.end_with_error(SpanError { code: "COMMAND_FAILED", reason: failure.to_string() }),
        }
    }
}
