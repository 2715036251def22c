//! The commands that write one key: `fulcrum put`, `cas`, `delete` and `increment`.

use crate::args::{CasArgs, DeleteArgs, IncrementArgs, PutArgs};
use crate::context::{CommandResult, Context, SessionFile, note, print, value_from};
use crate::exit::{CliError, Exit, OrFail};
use crate::render::{number_of, receipt_json};
use crate::value::Encoding;
use fulcrum_client::{Error, Write, WriteResult};
use fulcrum_types::{Condition, Version, WriteOutcome};
use serde_json::{Value, json};

/// Writes a key.
pub async fn put(context: &Context, args: &PutArgs) -> CommandResult {
    let key = args.key.bytes()?;
    let value = value_from(&args.value, args.encoding.encoding())?;
    let (keyspace, session) = context.keyspace(&args.key.keyspace).await?;
    let put = args.causal.apply(keyspace.put(&key, value));
    let put = args.ttl.into_iter().fold(put, Write::expires_in);
    show(context, &session, "put", &args.key.named(), put.await)
}

/// Writes a key if a condition holds. Otherwise changes nothing and exits with code 4.
pub async fn cas(context: &Context, args: &CasArgs) -> CommandResult {
    let key = args.key.bytes()?;
    let condition = condition(args)?;
    let value = value_from(&args.value, args.encoding.encoding())?;
    let (keyspace, session) = context.keyspace(&args.key.keyspace).await?;
    let put = keyspace.put(&key, value).only_if(condition);
    let put = args.ttl.into_iter().fold(put, Write::expires_in);
    show(context, &session, "cas", &args.key.named(), put.await)
}

fn condition(args: &CasArgs) -> Result<Condition, CliError> {
    if let Some(expected) = &args.expect {
        let expected = args.encoding.encoding().decode(expected);
        let expected = expected.map_err(|why| CliError::usage("--expect", why))?;
        return Ok(Condition::ValueIs(expected.into()));
    }
    if let Some(version) = args.expect_version {
        return Ok(Condition::VersionIs(Version(version)));
    }
    match (args.expect_absent, args.expect_exists) {
        (true, _) => Ok(Condition::Absent),
        (_, true) => Ok(Condition::Exists),
        _ => Err(CliError::usage(
            "the condition is missing",
            "use --expect, --expect-version, --expect-absent or --expect-exists",
        )),
    }
}

/// Deletes a key.
pub async fn delete(context: &Context, args: &DeleteArgs) -> CommandResult {
    let key = args.key.bytes()?;
    let (keyspace, session) = context.keyspace(&args.key.keyspace).await?;
    let delete = args.causal.apply(keyspace.delete(&key));
    let delete = match args.if_version {
        Some(version) => delete.only_if(Condition::VersionIs(Version(version))),
        None => delete,
    };
    show(context, &session, "delete", &args.key.named(), delete.await)
}

/// Adds a number to a counter and prints the new value.
pub async fn increment(context: &Context, args: &IncrementArgs) -> CommandResult {
    let key = args.key.bytes()?;
    let (keyspace, session) = context.keyspace(&args.key.keyspace).await?;
    let increment = keyspace.increment(&key, args.by);
    let increment = args.ttl.into_iter().fold(increment, Write::expires_in);
    let increment = args.at_least.into_iter().fold(increment, Write::at_least);
    let increment = args.write_quorum.into_iter().fold(increment, Write::quorum);
    show(context, &session, "increment", &args.key.named(), increment.await)
}

/// Prints the result of a write. `named` describes the key, and `verb` names the operation in error messages, for
/// example "put".
fn show(
    context: &Context,
    session: &SessionFile,
    verb: &str,
    named: &str,
    answer: Result<WriteResult, Error>,
) -> CommandResult {
    let written = answer.or_fail(format!("cannot {verb} {named}"))?;
    session.save()?;
    let exit = if written.applied() { Exit::Ok } else { Exit::ConditionFailed };
    if context.json() {
        context.print_json(&as_json(&written))?;
        return Ok(exit);
    }
    match written.outcome {
        WriteOutcome::Applied { version, .. } => print(format!("ok, version {}\n", version.0))?,
        WriteOutcome::Incremented { value, .. } => print(format!("{value}\n"))?,
        // A put leaves its own value, and a delete leaves none. Any other value was not covered by the context.
        WriteOutcome::Stored { siblings, .. } if siblings <= u32::from(verb == "put") => print("ok\n")?,
        WriteOutcome::Stored { siblings, .. } => {
            let left = number_of(siblings.into(), if siblings == 1 { "value" } else { "sibling" });
            print(format!("ok, the key now has {left}\n"))?;
        }
        WriteOutcome::ConditionFailed { current: Some(version) } => {
            note(format!("the condition does not hold: {named} has version {}; nothing was changed", version.0));
        }
        WriteOutcome::ConditionFailed { current: None } => {
            note(format!("the condition does not hold: {named} has no value; nothing was changed"));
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
        "version": written.version(),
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
