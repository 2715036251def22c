//! Contents and format of an audit log entry.

use super::AuditedCall;
use crate::auth::Caller;
use fulcrum_types::TraceContext;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::time::Duration;

/// Maximum number of characters of a text argument.
const TEXT_CHARS_MAX: usize = 256;
/// Maximum number of items of a list argument.
const LIST_ITEMS_MAX: usize = 64;

/// Kind of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum AuditPhase {
    /// The action is about to start.
    Begin,
    /// The action has ended.
    End,
    /// The action was rejected because a right is missing.
    Refused,
    /// The only entry of a frequent action. Its outcome is not logged.
    Once,
}

/// Fields that all entries of one action share.
#[derive(Clone, Debug)]
pub(super) struct Line {
    /// Random id of the action. It correlates the action's entries.
    call: String,
    /// Set if the action is traced.
    trace_id: Option<String>,
    verb: &'static str,
    token: Option<String>,
    /// The name of the token, or `root` or `anyone`.
    name: String,
    peer: Option<String>,
    arguments: Value,
}

impl Line {
    pub(super) fn new(call: &AuditedCall, id: u64) -> Self {
        Self::of_action(call.verb.name(), &call.caller, call.peer, call.span.context(), call.arguments.clone(), id)
    }

    pub(super) fn of_action(
        verb: &'static str,
        caller: &Caller,
        peer: Option<SocketAddr>,
        trace: Option<TraceContext>,
        arguments: Value,
        id: u64,
    ) -> Self {
        let (token, name) = caller.token();
        Self {
            call: format!("{id:016x}"),
            trace_id: trace.map(TraceContext::trace_id),
            verb,
            token,
            name: name.to_owned(),
            peer: peer.map(|peer| peer.to_string()),
            arguments: truncate(arguments),
        }
    }

    /// Builds one entry. `outcome` is a code and a message, which a `begin` entry lacks. Only an `end` entry has
    /// `took`.
    pub(super) fn to_json(
        &self,
        time_ms: u64,
        phase: AuditPhase,
        outcome: Option<(&str, String)>,
        took: Option<Duration>,
    ) -> Value {
        let (outcome, message) = outcome.unzip();
        json!({
            "time_ms": time_ms,
            "call": self.call,
            "trace_id": self.trace_id,
            "phase": phase,
            "verb": self.verb,
            "token": self.token,
            "name": self.name,
            "peer": self.peer,
            "arguments": self.arguments,
            "outcome": outcome,
            "message": message.filter(|message| !message.is_empty()).map(|message| truncate(Value::String(message))),
            "duration_us": took.map(|took| u64::try_from(took.as_micros()).unwrap_or(u64::MAX)),
        })
    }
}

/// Builds the summary entry that states how many rejected actions were not logged individually.
pub(super) fn left_out(time_ms: u64, refused: u64) -> Value {
    json!({"time_ms": time_ms, "phase": "left_out", "refused": refused})
}

/// Truncates arguments and messages, because clients can choose their length.
fn truncate(value: Value) -> Value {
    match value {
        Value::String(text) if text.len() > TEXT_CHARS_MAX => {
            let begin: String = text.chars().take(TEXT_CHARS_MAX).collect();
            Value::String(format!("{begin}... ({} bytes)", text.len()))
        }
        Value::Array(items) => {
            let all = items.len();
            let left_out = (all > LIST_ITEMS_MAX).then(|| Value::String(format!("... ({all} items)")));
            items.into_iter().take(LIST_ITEMS_MAX).map(truncate).chain(left_out).collect()
        }
        Value::Object(fields) => fields.into_iter().map(|(name, value)| (name, truncate(value))).collect(),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::{Caller, Verb};

    #[test]
    fn long_arguments_are_truncated() {
        let long = "x".repeat(5_000);
        let shown = truncate(json!({"name": long, "rights": [long, "orders:read"], "group": 7}));
        assert!(shown.to_string().len() < 3 * TEXT_CHARS_MAX, "{shown}");
        assert_eq!((&shown["rights"][1], &shown["group"]), (&json!("orders:read"), &json!(7)));
    }

    #[test]
    fn entries_with_many_arguments_and_a_long_message_stay_short() {
        let mut request = tonic::Request::new(());
        request.extensions_mut().insert(Caller::anyone());
        let rights = vec!["orders:read"; 100_000];
        let call = AuditedCall::by(&request, Verb::CreateToken, json!({"rights": rights})).unwrap();
        let outcome = ("INVALID_ARGUMENT", "x".repeat(1 << 20));
        let shown = Line::new(&call, 1).to_json(0, AuditPhase::End, Some(outcome), None);
        assert!(shown.to_string().len() < 4_096, "{}", shown.to_string().len());
        let shown = &shown["arguments"]["rights"];
        assert_eq!((&shown[0], &shown[LIST_ITEMS_MAX]), (&json!("orders:read"), &json!("... (100000 items)")));
    }
}
