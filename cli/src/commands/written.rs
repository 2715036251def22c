//! Output shared by all commands that write a key.

use crate::context::{CommandResult, Context, SessionFile, note, print};
use crate::exit::{CliError, Exit};
use crate::render::{number_of, receipt_json};
use crate::value::Encoding;
use fulcrum_client::{Error, WriteResult};
use fulcrum_types::WriteOutcome;
use serde_json::{Value, json};

/// Prints the result of a write. `named` describes the key, and `verb` names the operation in error messages, for
/// example "put".
pub(super) fn show(
    context: &Context,
    session: &SessionFile,
    verb: &str,
    named: &str,
    answer: Result<WriteResult, Error>,
) -> CommandResult {
    let written = answer.map_err(|error| CliError::client(format!("cannot {verb} {named}"), &error))?;
    session.save()?;
    let exit = if written.applied() { Exit::Ok } else { Exit::ConditionFailed };
    if context.json() {
        context.print_json(&as_json(&written))?;
        return Ok(exit);
    }
    match written.outcome {
        WriteOutcome::Applied { version, .. } => print(&format!("ok, version {}\n", version.0))?,
        WriteOutcome::Incremented { value, .. } => print(&format!("{value}\n"))?,
        // A put leaves its own value, and a delete leaves none. Any other value was not covered by the context.
        WriteOutcome::Stored { siblings, .. } if siblings <= u32::from(verb == "put") => print("ok\n")?,
        WriteOutcome::Stored { siblings, .. } => {
            let left = number_of(siblings.into(), if siblings == 1 { "value" } else { "sibling" });
            print(&format!("ok, the key now has {left}\n"))?;
        }
        WriteOutcome::ConditionFailed { current: Some(version) } => {
            note(&format!("the condition does not hold: {named} has version {}; nothing was changed", version.0));
        }
        WriteOutcome::ConditionFailed { current: None } => {
            note(&format!("the condition does not hold: {named} has no value; nothing was changed"));
        }
        // The client reports these outcomes as errors.
        WriteOutcome::NotIncremented { .. } | WriteOutcome::TooManySiblings => {}
    }
    context.show_write_receipt(&written.receipt);
    Ok(exit)
}

fn as_json(written: &WriteResult) -> Value {
    let existed = match written.outcome {
        WriteOutcome::Applied { existed, .. } => Some(existed),
        _ => None,
    };
    let mut json = json!({
        "applied": written.applied(),
        "existed": existed,
        "version": written.version().map(|version| version.0),
        "idempotency": {
            // The client id is a random 64-bit number. It is a string because JSON numbers lose precision above 2^53.
            "client": written.idempotency.client.0.to_string(),
            "sequence": written.idempotency.sequence.0,
            "issued_at_ms": written.idempotency.issued_at_ms,
        },
        "receipt": receipt_json(&written.receipt),
    });
    match &written.outcome {
        WriteOutcome::Stored { context, siblings } => {
            json["context"] = Encoding::Hex.encode(context).into();
            json["siblings"] = (*siblings).into();
        }
        // The value is a string, as in the output of `fulcrum get`.
        WriteOutcome::Incremented { value, .. } => json["value"] = value.to_string().into(),
        _ => {}
    }
    json
}
