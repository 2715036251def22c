//! `fulcrum outcome`: looks up a write whose response was lost. A write command that exits with code 5 (unknown
//! outcome) prints the options to pass to this command.

use crate::args::OutcomeArgs;
use crate::context::{CommandResult, Context};
use crate::exit::{Exit, OrFail};
use fulcrum_client::{IdempotencyKey, Outcome, UnfinishedWrite, WriteOutcome};
use fulcrum_types::{ClientId, Sequence};
use serde_json::{Value, json};

/// Looks up the outcome of a write.
pub(crate) async fn run(context: &Context, args: &OutcomeArgs) -> CommandResult {
    // Rebuild the idempotency key from the options. Any low-water mark up to its sequence number is valid.
    let key = args.key.bytes()?;
    let sequence = Sequence(args.sequence);
    let idempotency =
        IdempotencyKey { client: ClientId(args.client), sequence, issued_at_ms: args.issued_at, low_water: sequence };
    let write = UnfinishedWrite::of(&args.key.keyspace, key, idempotency);

    let outcome = context
        .client()
        .await?
        .outcome(&write)
        .await
        .or_fail(format!("cannot look up the write to {}", args.key.describe()))?;

    // Each state has a name for scripts and a sentence for users.
    let (state, text) = match &outcome {
        Outcome::Known(outcomes) if outcomes.iter().any(WriteOutcome::is_applied) => {
            ("applied", "the write was applied")
        }
        Outcome::Known(outcomes) if matches!(outcomes[..], [WriteOutcome::NotIncremented { .. }]) => {
            ("not_incremented", "the value is not a number, or the sum overflows; nothing was changed")
        }
        Outcome::Known(_) => ("condition_failed", "the condition did not hold; nothing was changed"),
        Outcome::NotSeen => {
            ("not_seen", "the write has not been applied; if it is still in flight, it can be applied later")
        }
        Outcome::Expired => ("expired", "the outcome is no longer stored; read the key to see its value"),
    };
    context.show(json!({"state": state, "outcomes": outcomes_json(&outcome)}), format!("{text}\n"))?;

    // A known outcome is a success of this command, even if the write has changed nothing.
    Ok(match outcome {
        Outcome::Known(_) => Exit::Ok,
        Outcome::NotSeen => Exit::NotFound,
        Outcome::Expired => Exit::Unknown,
    })
}

fn outcomes_json(outcome: &Outcome) -> Vec<Value> {
    match outcome {
        Outcome::Known(outcomes) => outcomes.iter().map(write_json).collect(),
        Outcome::NotSeen | Outcome::Expired => Vec::new(),
    }
}

fn write_json(outcome: &WriteOutcome) -> Value {
    match outcome {
        WriteOutcome::Applied { version, existed } => {
            json!({"applied": true, "version": version.0, "existed": existed})
        }
        WriteOutcome::ConditionFailed { current } => json!({"applied": false, "version": current}),
        WriteOutcome::Incremented { version, value } => {
            json!({"applied": true, "version": version.0, "value": value.to_string()})
        }
        WriteOutcome::Appended { version, number } => json!({"applied": true, "version": version.0, "number": number}),
        _ => json!({"applied": false}),
    }
}
