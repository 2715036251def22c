//! `fulcrum txn run`: runs a script as one transaction.
//!
//! The whole script is parsed before anything is sent. The client library runs it again after a conflict, so the
//! command prints only the reads of the last attempt.

use crate::args::TxnRunArgs;
use crate::context::{CommandResult, Context, note, print};
use crate::exit::{CliError, Exit, OrFail};
use crate::key::{key_fields, show_key};
use crate::render::{Table, bytes_field, number_of, receipt_json, span};
use crate::script::{ScanOptions, ScriptCommand, ScriptEncodings, Verb, parse};
use crate::value::Encoding;
use bytes::Bytes;
use fulcrum_client::{ConditionFailed, Error, Range, Transaction, TransactionResult};
use fulcrum_cluster::limits::MAX_TRANSACTION_BYTES;
use fulcrum_types::KeyRange;
use serde_json::{Value, json};
use std::io::Read;

/// Maximum size of a script in bytes. It exceeds the transaction size limit, because hexadecimal encoding, quotes and
/// comments make a script larger than the data it contains.
const MAX_SCRIPT_BYTES: u64 = 4 * MAX_TRANSACTION_BYTES as u64;

/// The result of a `get`, or a row of a `scan`.
struct ReadValue {
    keyspace: String,
    key: Bytes,
    value: Option<Bytes>,
}

/// The values read, in the order of the commands.
type ReadValues = Vec<ReadValue>;

/// Runs the script of the arguments, or only checks it. A failed condition has its own exit code.
pub(super) async fn run(context: &Context, args: &TxnRunArgs) -> CommandResult {
    // Parse the whole script first, so that a syntax error applies nothing.
    let values = args.encoding.encoding();
    let keys = if args.hex_key { Encoding::Hex } else { Encoding::Text };
    let commands = parse(&read_script(args)?, ScriptEncodings { keys, values });
    let commands = commands.map_err(|error| CliError::usage("invalid script", error))?;
    if args.check {
        return print_script_summary(context, &commands);
    }

    // The client library calls `perform` once per attempt.
    let (client, session) = context.client_in_session().await?;
    let mut transactions = client.transactions().attempts(args.attempts);
    if let Some(session) = session.session() {
        transactions = transactions.in_session(session);
    }
    let result =
        transactions.run(async |txn| perform(&txn, &commands).await).await.or_fail("cannot run the transaction")?;
    session.save()?;

    // Print the result of the last attempt.
    let exit = if result.committed() { Exit::Ok } else { Exit::ConditionFailed };
    if context.json() {
        context.print_json(&as_json(&result, values))?
    } else {
        show(context, &result, values)?
    }
    Ok(exit)
}

/// Returns the script: the lines in the arguments, a file, or standard input if the path is `-`.
fn read_script(args: &TxnRunArgs) -> Result<Vec<u8>, CliError> {
    let Some(path) = &args.file else {
        return Ok(args.line.join("\n").into_bytes());
    };

    let what = format!("cannot read the script {}", path.display());
    let mut source = Vec::new();
    let input: Box<dyn Read> = if path.as_os_str() == "-" {
        Box::new(std::io::stdin().lock())
    } else {
        Box::new(std::fs::File::open(path).or_fail(&what)?)
    };

    // One byte beyond the limit shows that the script is too large.
    let text = crate::text_input::decode(input).or_fail(&what)?;
    text.take(MAX_SCRIPT_BYTES + 1).read_to_end(&mut source).or_fail(&what)?;
    if source.len() as u64 > MAX_SCRIPT_BYTES {
        return Err(CliError::usage(what, format!("the script is larger than {MAX_SCRIPT_BYTES} bytes")));
    }
    Ok(source)
}

/// Runs the commands in order. Consecutive `get` commands share one round trip.
async fn perform(txn: &Transaction, commands: &[ScriptCommand]) -> Result<ReadValues, Error> {
    let mut reads = Vec::new();
    for batch in commands.chunk_by(|previous, next| previous.verb == Verb::Get && next.verb == Verb::Get) {
        // A batch has either only gets, or one other command.
        let gets =
            batch.iter().filter(|command| command.verb == Verb::Get).map(|get| (get.keyspace.as_str(), &get.key));
        let mut values = txn.get_many(gets).await?.into_iter();

        for ScriptCommand { keyspace, key, verb } in batch {
            let read = |key, value| ReadValue { keyspace: keyspace.clone(), key, value };
            match verb {
                Verb::Get => reads.push(read(key.clone(), values.next().flatten())),
                Verb::Scan(options) => {
                    let rows = scan(txn, keyspace, key, options).await?;
                    reads.extend(rows.into_iter().map(|(key, value)| read(key, Some(value))));
                }
                Verb::Put(value) => drop(txn.put(keyspace, key, value)),
                Verb::PutKeepingExpiry(value) => txn.put(keyspace, key, value).keep_expiry(),
                Verb::Delete => txn.delete(keyspace, key),
                Verb::DeleteRange(bounds) => drop(txn.delete_range(keyspace, range_of(key, bounds)).await?),
                Verb::Append(value) => txn.append(keyspace, key, value),
                Verb::Increment(fulcrum_types::Increment { by, ttl, at_least, at_most }) => {
                    let mut increment = txn.increment(keyspace, key, *by);
                    if let Some(ttl) = ttl {
                        increment.expires_in(*ttl);
                    }
                    if let Some(bound) = at_least {
                        increment.at_least(*bound);
                    }
                    if let Some(bound) = at_most {
                        increment.at_most(*bound);
                    }
                }
                Verb::If(condition) => txn.only_if(keyspace, key, condition.clone()),
                Verb::Fence(token) => txn.fence_with_token(keyspace, key, *token),
            }
        }
    }
    Ok(reads)
}

/// Returns the range of a `delete-range` command, without its empty parts.
fn range_of(prefix: &Bytes, bounds: &KeyRange) -> Range {
    let mut range = if prefix.is_empty() { Range::all() } else { Range::prefix(prefix) };
    if !bounds.start.is_empty() {
        range = range.starting_at(&bounds.start);
    }
    if !bounds.end.is_empty() {
        range = range.ending_before(&bounds.end);
    }
    range
}

/// Reads the keys and values of a `scan` command within the transaction.
async fn scan(
    txn: &Transaction,
    keyspace: &str,
    prefix: &Bytes,
    options: &ScanOptions,
) -> Result<Vec<(Bytes, Bytes)>, Error> {
    let mut scan = txn.scan(keyspace, Range::prefix(prefix).starting_at(&options.start).ending_before(&options.end));
    if let Some(rows) = options.limit {
        scan = scan.limit(rows);
    }
    if options.reverse {
        scan = scan.reverse();
    }
    scan.await
}

/// Prints the result of `--check`: how many commands of each kind the script has.
fn print_script_summary(context: &Context, commands: &[ScriptCommand]) -> CommandResult {
    let count_of =
        |predicate: fn(&Verb) -> bool| commands.iter().filter(|command| predicate(&command.verb)).count() as u64;
    let reads = count_of(|verb| matches!(verb, Verb::Get | Verb::Scan(_)));
    let conditions = count_of(|verb| matches!(verb, Verb::If(_) | Verb::Fence(_)));
    let writes = commands.len() as u64 - reads - conditions;

    context.show(
        json!({"reads": reads, "conditions": conditions, "writes": writes}),
        format!(
            "the script is valid: {}, {}, {}; nothing was sent\n",
            number_of(reads, "read"),
            number_of(conditions, "condition"),
            number_of(writes, "write")
        ),
    )
}

/// Prints the values that were read to standard output, and the outcome to standard error.
fn show(context: &Context, result: &TransactionResult<ReadValues>, values: Encoding) -> Result<(), CliError> {
    let reads = match &result.outcome {
        Ok(reads) => reads,
        Err(failed) => {
            note(failed_condition(failed));
            return Ok(());
        }
    };

    if !reads.is_empty() {
        let mut table = Table::new(&["keyspace"]).whole("key").left(&["value"]);
        for ReadValue { keyspace, key, value } in reads {
            let value = value.as_ref().map_or("(none)".to_owned(), |value| values.visible(value));
            table.row([keyspace.clone(), show_key(key), value]);
        }
        print(table.render(context.paint))?;
    }

    for key in &result.appended_keys {
        print(format!("{}\n", show_key(key)))?;
    }

    let attempts = match result.attempts {
        1 => "at the first attempt".to_owned(),
        attempts => format!("at attempt {attempts}"),
    };
    let writes = number_of(result.versions.len() as u64, "write");
    note(format!("committed {attempts}: {writes} in {}, transaction {}", span(result.took.committing), result.id));

    for receipt in &result.receipts {
        // Only the receipt of a write lists acknowledging replicas.
        if receipt.acknowledged_by.is_empty() {
            context.show_receipt(receipt)
        } else {
            context.show_write_receipt(receipt)
        }
    }
    Ok(())
}

fn failed_condition(failed: &ConditionFailed) -> String {
    let key = format!("'{}' in '{}'", show_key(&failed.key), failed.keyspace);
    match failed.current {
        Some(token) if failed.is_fence => format!("the lock {key} has the token {}; nothing was changed", token.0),
        None if failed.is_fence => format!("the lock {key} is not held; nothing was changed"),
        Some(version) => format!("a condition does not hold: {key} has version {}; nothing was changed", version.0),
        None => format!("a condition does not hold: {key} has no value; nothing was changed"),
    }
}

fn as_json(result: &TransactionResult<ReadValues>, values: Encoding) -> Value {
    let reads = result.outcome.as_ref().map(Vec::as_slice).unwrap_or_default();
    json!({
        "committed": result.committed(),
        "id": result.id.to_string(),
        "reads": reads.iter().map(|read| read_json(read, values)).collect::<Vec<_>>(),
        "condition_failed": result.outcome.as_ref().err().map(failed_condition_json),
        "versions": result.versions,
        "appended_keys": result.appended_keys.iter().map(|key| show_key(key)).collect::<Vec<_>>(),
        "attempts": result.attempts,
        "retries": result.retries,
        "rounds": result.rounds,
        "receipts": result.receipts.iter().map(receipt_json).collect::<Vec<_>>(),
    })
}

fn read_json(read: &ReadValue, encoding: Encoding) -> Value {
    let mut object = key_json(&read.keyspace, &read.key);
    object["found"] = read.value.is_some().into();
    if let Some(value) = &read.value {
        bytes_field(&mut object, "value", value, encoding);
    }
    object
}

fn failed_condition_json(failed: &ConditionFailed) -> Value {
    let mut object = key_json(&failed.keyspace, &failed.key);
    object["version"] = json!(failed.current);
    if failed.is_fence {
        object["fence"] = true.into();
    }
    object
}

fn key_json(keyspace: &str, key: &[u8]) -> Value {
    let mut object = json!({"keyspace": keyspace});
    key_fields(&mut object, key);
    object
}
