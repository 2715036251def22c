//! The commands that write one key: `fulcrum put`, `cas`, `delete`, `increment`, `append` and `touch`.
//!
//! A condition that does not hold is a result and no error. The command reports it, and exits with code 4.

use crate::args::{AppendArgs, CasArgs, DeleteArgs, IncrementArgs, PutArgs, TouchArgs};
use crate::context::{CommandResult, Context, SessionFile, note, print, value_from};
use crate::exit::{CliError, Exit, OrFail};
use crate::key::{key_fields, show_key};
use crate::render::{number_of, receipt_json, span};
use crate::value::Encoding;
use fulcrum_client::{Error, Write, WriteResult};
use fulcrum_types::{Condition, Version, WriteOutcome};
use serde_json::{Value, json};

/// The command whose result [`show`] prints.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verb {
    Put,
    Cas,
    Delete,
    Increment,
}

impl Verb {
    fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Cas => "cas",
            Self::Delete => "delete",
            Self::Increment => "increment",
        }
    }
}

/// Writes a key.
pub(crate) async fn put(context: &Context, args: &PutArgs) -> CommandResult {
    let key = args.key.bytes()?;
    let value = value_from(&args.value, args.encoding.encoding())?;
    let (keyspace, session) = context.keyspace(&args.key.keyspace).await?;

    let mut put = args.causal.apply(keyspace.put(&key, value));
    if let Some(ttl) = args.ttl {
        put = put.expires_in(ttl);
    }
    if args.keep_expiry {
        put = put.keep_expiry();
    }
    show(context, &session, Verb::Put, &args.key.describe(), put.await)
}

/// Writes a key if a condition holds. Otherwise changes nothing and exits with code 4.
pub(crate) async fn cas(context: &Context, args: &CasArgs) -> CommandResult {
    let key = args.key.bytes()?;
    let condition = condition(args)?;
    let value = value_from(&args.value, args.encoding.encoding())?;
    let (keyspace, session) = context.keyspace(&args.key.keyspace).await?;

    let mut put = Write::from(keyspace.put(&key, value).only_if(condition));
    if let Some(ttl) = args.ttl {
        put = put.expires_in(ttl);
    }
    if args.keep_expiry {
        put = put.keep_expiry();
    }
    show(context, &session, Verb::Cas, &args.key.describe(), put.await)
}

/// Converts the `--expect` flag of `fulcrum cas`.
fn condition(args: &CasArgs) -> Result<Condition, CliError> {
    if let Some(expected) = &args.expect {
        let expected = args.encoding.encoding().decode(expected);
        let expected = expected.map_err(|why| CliError::usage("--expect", why))?;
        return Ok(Condition::ValueIs(expected.into()));
    }
    if let Some(version) = args.expect_version {
        return Ok(Condition::VersionIs(Version(version)));
    }

    // The parser requires one of the four flags.
    Ok(if args.expect_absent { Condition::Absent } else { Condition::Exists })
}

/// Deletes a key.
pub(crate) async fn delete(context: &Context, args: &DeleteArgs) -> CommandResult {
    let key = args.key.bytes()?;
    let (keyspace, session) = context.keyspace(&args.key.keyspace).await?;

    let mut delete = args.causal.apply(keyspace.delete(&key));
    if let Some(version) = args.if_version {
        delete = delete.only_if(Condition::VersionIs(Version(version))).into();
    }
    show(context, &session, Verb::Delete, &args.key.describe(), delete.await)
}

/// Adds a number to a counter and prints the new value.
pub(crate) async fn increment(context: &Context, args: &IncrementArgs) -> CommandResult {
    let key = args.key.bytes()?;
    let (keyspace, session) = context.keyspace(&args.key.keyspace).await?;

    let mut increment = keyspace.increment(&key, args.by);
    if let Some(ttl) = args.ttl {
        increment = increment.expires_in(ttl);
    }
    if let Some(bound) = args.at_least {
        increment = increment.at_least(bound).into();
    }
    if let Some(bound) = args.at_most {
        increment = increment.at_most(bound).into();
    }
    if let Some(quorum) = args.write_quorum {
        increment = increment.quorum(quorum);
    }
    show(context, &session, Verb::Increment, &args.key.describe(), increment.await)
}

/// Adds a value to a feed and prints its key.
pub(crate) async fn append(context: &Context, args: &AppendArgs) -> CommandResult {
    let prefix = args.prefix.bytes()?;
    let value = value_from(&args.value, args.encoding.encoding())?;
    let (keyspace, session) = context.keyspace(&args.prefix.keyspace).await?;

    let mut append = keyspace.append(&prefix, value);
    if let Some(ttl) = args.ttl {
        append = append.expires_in(ttl);
    }
    let appended = append.await.or_fail(format!("cannot append to {}", args.prefix.describe()))?;
    session.save()?;

    let mut json = json!({"version": appended.version, "receipt": receipt_json(&appended.receipt)});
    key_fields(&mut json, &appended.key);
    let exit = context.show(json, format!("{}\n", show_key(&appended.key)))?;
    context.show_write_receipt(&appended.receipt);
    Ok(exit)
}

/// Extends the expiry of a key. Exits with code 3 if the key has no value.
pub(crate) async fn touch(context: &Context, args: &TouchArgs) -> CommandResult {
    let key = args.key.bytes()?;
    let (keyspace, session) = context.keyspace(&args.key.keyspace).await?;
    let exists = keyspace.touch(&key, args.ttl).await.or_fail(format!("cannot touch {}", args.key.describe()))?;
    session.save()?;

    if exists {
        let text = format!("ok, kept for at least {}; touch never shortens or adds an expiry\n", span(args.ttl));
        return context.show(json!({"found": true}), text);
    }
    if context.json() {
        context.print_json(&json!({"found": false}))?;
    } else {
        note(format!("not found: {}", args.key.describe()));
    }
    Ok(Exit::NotFound)
}

/// Prints the result of a write. `subject` describes the key.
fn show(
    context: &Context,
    session: &SessionFile,
    verb: Verb,
    subject: &str,
    answer: Result<WriteResult, Error>,
) -> CommandResult {
    let written = answer.or_fail(format!("cannot {} {subject}", verb.name()))?;
    session.save()?;
    let exit = if written.applied() { Exit::Ok } else { Exit::ConditionFailed };
    if context.json() {
        context.print_json(&as_json(&written))?;
        return Ok(exit);
    }

    // A put leaves its own value, and a delete leaves none. Any other value was not covered by the context.
    let own_values = if verb == Verb::Put { 1 } else { 0 };
    match written.outcome {
        WriteOutcome::Applied { existed: false, .. } if verb == Verb::Delete => print("ok, the key had no value\n")?,
        WriteOutcome::Applied { version, .. } => print(format!("ok, version {}\n", version.0))?,
        WriteOutcome::Incremented { value, .. } => print(format!("{value}\n"))?,
        WriteOutcome::Stored { siblings, .. } if siblings <= own_values => print("ok\n")?,
        WriteOutcome::Stored { siblings, .. } => {
            let left = number_of(siblings.into(), if siblings == 1 { "value" } else { "sibling" });
            print(format!("ok, the key now has {left}\n"))?;
        }
        WriteOutcome::ConditionFailed { current } => {
            let state = match current {
                _ if verb == Verb::Increment => "would be outside its bounds".to_owned(),
                Some(version) => format!("has a value of version {}", version.0),
                None => "has no value".to_owned(),
            };
            note(format!("the condition does not hold: {subject} {state}; nothing was changed"));
        }
        // The client reports the other outcomes of these writes as errors.
        _ => {}
    }

    context.show_write_receipt(&written.receipt);
    Ok(exit)
}

/// The result for scripts. Its idempotency key is what `fulcrum outcome` needs.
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
    if written.expires_at_ms > 0 {
        json["expires_at_ms"] = written.expires_at_ms.into();
    }
    json
}
