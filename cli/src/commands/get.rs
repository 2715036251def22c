//! `fulcrum get`: prints only the value to standard output. With `-o json`, it also prints the version and the receipt.
//!
//! On a terminal, control characters are shown as escape sequences. A pipe or file receives the exact bytes.
//!
//! If a key of a leaderless keyspace has siblings, the command prints each value and exits with code 10. Standard error
//! then shows the command that replaces the siblings.

use crate::args::GetArgs;
use crate::context::{CommandResult, Context, at_levels, note, print};
use crate::exit::{CliError, Exit, shell_word};
use crate::render::{bytes_field, receipt_json, visible_lines};
use crate::value::Encoding;
use fulcrum_client::{Sibling, SiblingsResult};
use serde_json::{Map, Value};
use std::io::{IsTerminal, Write};

/// Reads a key.
pub async fn run(context: &Context, args: &GetArgs) -> CommandResult {
    let key = args.key.bytes()?;
    let (keyspace, session) = context.keyspace(&args.key.keyspace).await?;
    let got = at_levels(keyspace.get(&key), &args.read).siblings().await;
    let got = got.map_err(|error| CliError::client(format!("cannot get {}", args.key.named()), &error))?;
    session.save()?;
    let encoding = args.encoding.encoding();
    let exit = match got.values.len() {
        0 => Exit::NotFound,
        1 => Exit::Ok,
        _ => Exit::Conflict,
    };
    if context.json() {
        context.print_json(&as_json(&key, &got, encoding))?;
        return Ok(exit);
    }
    for found in &got.values {
        match encoding {
            Encoding::Text if std::io::stdout().is_terminal() => print(&format!("{}\n", visible_lines(&found.value)))?,
            Encoding::Text => print_raw(&found.value)?,
            _ => print(&format!("{}\n", encoding.encode(&found.value)))?,
        }
    }
    let causal = Encoding::Hex.encode(&got.context);
    match exit {
        Exit::NotFound => note(&format!("not found: {}", args.key.named())),
        Exit::Conflict => note(&format!(
            "{} has {} siblings: values that were written concurrently. Replace them with a merged value:\n  \
             fulcrum put {} {} VALUE --context {causal}",
            args.key.named(),
            got.values.len(),
            args.key.keyspace,
            shell_word(&key)
        )),
        _ if context.global.verbose > 0 && !causal.is_empty() => note(&format!("context {causal}")),
        _ => {}
    }
    context.show_receipt(&got.receipt);
    Ok(exit)
}

fn as_json(key: &[u8], got: &SiblingsResult, encoding: Encoding) -> Value {
    let mut object = Map::new();
    bytes_field(&mut object, "key", key, Encoding::Text);
    object.insert("found".to_owned(), (!got.values.is_empty()).into());
    if let [found] = &got.values[..] {
        value_fields(&mut object, found, encoding);
    }
    if let Some(version) = got.version {
        object.insert("version".to_owned(), version.0.into());
    }
    if !got.receipt.mode.is_ordered() {
        let siblings = got.values.iter().map(|sibling| {
            let mut object = Map::new();
            value_fields(&mut object, sibling, encoding);
            Value::Object(object)
        });
        object.insert("siblings".to_owned(), siblings.collect());
        object.insert("context".to_owned(), Encoding::Hex.encode(&got.context).into());
    }
    object.insert("receipt".to_owned(), receipt_json(&got.receipt));
    Value::Object(object)
}

fn value_fields(object: &mut Map<String, Value>, sibling: &Sibling, encoding: Encoding) {
    bytes_field(object, "value", &sibling.value, encoding);
    let times = [("written_at_ms", sibling.written_at_ms), ("expires_at_ms", sibling.expires_at_ms)];
    for (name, time_ms) in times.into_iter().filter(|(_, time_ms)| *time_ms > 0) {
        object.insert(name.to_owned(), time_ms.into());
    }
}

/// Prints the exact bytes and adds a line break that is not part of the value.
fn print_raw(value: &[u8]) -> Result<(), CliError> {
    let mut output = std::io::stdout().lock();
    let written = output.write_all(value).and_then(|()| output.write_all(b"\n"));
    match written {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => {
            Err(CliError::file("cannot write to standard output", error))
        }
        _ => Ok(()),
    }
}
