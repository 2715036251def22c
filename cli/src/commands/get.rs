//! `fulcrum get`: prints only the value to standard output. `-v` adds the version, expiry and receipt.
//!
//! On a terminal, control characters are shown as escape sequences. A pipe or file receives the exact bytes, and a
//! line break. `--raw` prints only the exact bytes.
//!
//! If a key of a leaderless keyspace has siblings, the command prints each value and exits with code 10. Standard error
//! then shows the command that replaces the siblings.

use crate::args::GetArgs;
use crate::context::{CommandResult, Context, at_levels, note, print, print_raw};
use crate::exit::{CliError, Exit, OrFail};
use crate::key::{key_fields, shell_word};
use crate::render::{bytes_field, receipt_json, span, visible_lines};
use crate::value::Encoding;
use fulcrum_client::{Client, Sibling, SiblingsResult};
use serde_json::{Value, json};
use std::io::IsTerminal;
use std::time::Duration;

/// Reads a key.
pub(crate) async fn run(context: &Context, args: &GetArgs) -> CommandResult {
    if args.raw && context.json() {
        return Err(CliError::usage("--raw contradicts -o json", "omit one of them"));
    }

    // A read of the siblings works in every mode. An ordered keyspace returns at most one value.
    let key = args.key.bytes()?;
    let (client, session) = context.client_in_session().await?;
    let keyspace = session.attach(client.keyspace(&args.key.keyspace));
    let result = at_levels(keyspace.get(&key), &args.read)
        .siblings()
        .await
        .or_fail(format!("cannot get {}", args.key.describe()))?;
    session.save()?;

    // The number of values determines the exit code.
    let encoding = args.encoding.encoding();
    let exit = match result.values.len() {
        0 => Exit::NotFound,
        1 => Exit::Ok,
        _ => Exit::Conflict,
    };
    if context.json() {
        context.print_json(&as_json(&key, &result, encoding))?;
        return Ok(exit);
    }

    // Standard output gets only the values, one per line.
    for found in &result.values {
        match encoding {
            // Siblings without separators would look like one value.
            _ if args.raw && exit == Exit::Conflict => {}
            _ if args.raw => print_raw(&found.value)?,
            Encoding::Text if std::io::stdout().is_terminal() => print(format!("{}\n", visible_lines(&found.value)))?,
            Encoding::Text => print_raw(&[&found.value[..], b"\n"].concat())?,
            _ => print(format!("{}\n", encoding.encode(&found.value)))?,
        }
    }

    // Everything else goes to standard error.
    if context.global.verbose > 0 {
        let version = result.version.map(|version| format!("version {}, ", version.0)).unwrap_or_default();
        for found in &result.values {
            note(format!("{version}{}", expiry(&client, found).await?));
        }
    }
    let causal_context = Encoding::Hex.encode(&result.context);
    match exit {
        Exit::NotFound => note(format!("not found: {}", args.key.describe())),
        Exit::Conflict => note(format!(
            "{} has {} siblings: values that were written concurrently. Replace them with a merged value:\n  \
             fulcrum put {} {} VALUE --context {causal_context}",
            args.key.describe(),
            result.values.len(),
            args.key.keyspace,
            shell_word(&key)
        )),
        _ if context.global.verbose > 0 && !causal_context.is_empty() => note(format!("context {causal_context}")),
        _ => {}
    }
    context.show_receipt(&result.receipt);
    Ok(exit)
}

/// Says when a value expires, by the cluster's clock.
async fn expiry(client: &Client, found: &Sibling) -> Result<String, CliError> {
    if found.expires_at_ms == 0 {
        return Ok("no expiry".to_owned());
    }
    let now_ms = client.time_ms().await.or_fail("cannot read the cluster's time")?;
    Ok(format!("expires in {}", span(Duration::from_millis(found.expires_at_ms.saturating_sub(now_ms)))))
}

/// Converts the result. A single value appears in the object itself. A leaderless key also lists all its siblings.
fn as_json(key: &[u8], result: &SiblingsResult, encoding: Encoding) -> Value {
    let mut object = json!({"found": !result.values.is_empty(), "receipt": receipt_json(&result.receipt)});
    key_fields(&mut object, key);
    if let [found] = &result.values[..] {
        add_value_fields(&mut object, found, encoding);
    }
    if let Some(version) = result.version {
        object["version"] = version.0.into();
    }

    if !result.receipt.mode.is_ordered() {
        let siblings = result.values.iter().map(|sibling| {
            let mut object = json!({});
            add_value_fields(&mut object, sibling, encoding);
            object
        });
        object["siblings"] = siblings.collect();
        object["context"] = Encoding::Hex.encode(&result.context).into();
    }
    object
}

/// Adds a value and its times. A time of 0 is not set, and is omitted.
fn add_value_fields(object: &mut Value, sibling: &Sibling, encoding: Encoding) {
    bytes_field(object, "value", &sibling.value, encoding);
    if sibling.written_at_ms > 0 {
        object["written_at_ms"] = sibling.written_at_ms.into();
    }
    if sibling.expires_at_ms > 0 {
        object["expires_at_ms"] = sibling.expires_at_ms.into();
    }
}
