//! `fulcrum import`: writes records from a file into a keyspace.
//!
//! Without `--keep-going`, the first malformed or rejected record stops the import. Records sent before that may have
//! been written. With `--keep-going`, all other records are written, and the bad ones are listed with line number and
//! reason. A repeated import overwrites the same keys again.
//!
//! The import omits and counts records that have expired. Writing them would remove the live values of their keys.

use crate::args::ImportArgs;
use crate::context::{CommandResult, Context, note, show_plan};
use crate::exit::{CliError, Exit, OrFail};
use crate::loader::{BatchSender, LoadOptions, LoadResult, LoadedValues, NumberedRecord, Overwrite, load};
use crate::outage::OUTAGE;
use crate::records::{CsvLayout, Format, LineError, ReadError, RecordReader};
use crate::render::{ProgressDisplay, count, number_of, rate, span, visible};
use fulcrum_client::{Client, Error, KeyspaceInfo};
use fulcrum_os::{Clock, SystemClock};
use serde_json::{Value, json};
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Maximum number of bad records that are listed individually. The others are only counted.
const LISTED_MAX: usize = 20;
/// Records per batch if the options of the keyspace cannot be read.
const FALLBACK_BATCH: usize = 256;
/// Batches queue behind each other, so their deadline grows with `--parallel`: one `--deadline` per this many batches.
const BATCHES_PER_DEADLINE: u64 = 8;

/// Errors that the reading thread found.
#[derive(Default)]
struct InputErrors {
    /// The first malformed lines, at most `LISTED_MAX`.
    malformed: Vec<LineError>,
    /// Number of all malformed lines.
    malformed_total: u64,
    /// Number of records that were omitted because they had expired.
    expired: u64,
    /// The error that has ended the input early.
    failed: Option<ReadError>,
}

/// Imports a file.
pub async fn run(context: &Context, args: &ImportArgs) -> CommandResult {
    let ImportInput { bytes, name, size } = open(&args.file)?;
    let format = format_of(args)?;

    // The options of the keyspace determine how records are written.
    let (client, session) = context.client_in_session().await?;
    let target = client.admin().show_keyspace(&args.keyspace).await;
    let values = loaded_values(&target, args)?;
    // If not even the first request arrives, the address is probably wrong. Fail at once instead of retrying.
    let is_reachable = !matches!(target, Err(Error::Unreachable { .. }));
    let retry_for = if is_reachable { OUTAGE } else { Duration::ZERO };
    let now_ms = cluster_clock(&client, is_reachable).await;

    show_plan(format!("write the records of {name} to keyspace '{}', and overwrite keys that exist", args.keyspace));
    let deadline = context.global.deadline.saturating_mul(args.parallel.div_ceil(BATCHES_PER_DEADLINE) as u32);
    let keyspace = session.attach(client.keyspace(&args.keyspace).within(deadline));

    // Another thread parses the input, while this task writes its batches.
    let (sender, source) = BatchSender::new(records_per_batch(args, &target), values);
    let keep_going = args.keep_going;
    let progress = Arc::new(ProgressDisplay::of_file(&format!("import {name}"), size));
    let reader_progress = Arc::clone(&progress);
    let reading = tokio::task::spawn_blocking(move || {
        read_records(bytes, format, sender, keep_going, now_ms, |consumed| reader_progress.read_so_far(consumed))
    });
    let options = LoadOptions {
        parallel: usize::try_from(args.parallel).unwrap_or(1),
        values,
        overwrite: Overwrite::All,
        keep_going,
        retry_for,
    };
    let loaded = load(&keyspace, source, options, |records, _| progress.add(records)).await;
    let errors = reading.await.or_fail("cannot read the input")?;
    let took = progress.finish();
    session.save()?;

    // The summary also precedes an error, because it says how much was written.
    print_summary(context, &name, &errors, &loaded, took)?;
    let bad_total = errors.malformed_total + loaded.refused.len() as u64;
    exit_of_import(&name, keep_going, errors.failed, loaded.refused.first().map(|bad| &bad.error), bad_total)
}

/// Returns the format that the arguments select. `None` leaves the choice to the first bytes of the input.
fn format_of(args: &ImportArgs) -> Result<Option<Format>, CliError> {
    if args.key_column.is_none() {
        return Ok(args.format.clone().or_else(|| Format::of_name(&args.file)));
    }
    if matches!(args.format, Some(Format::Tsv | Format::JsonLines)) {
        return Err(CliError::usage("--key-column", "only CSV has named columns; omit --format"));
    }

    let key_column = args.key_column.clone();
    let value_column = args.value_column.clone();
    Ok(Some(Format::Csv(CsvLayout { key_column, value_column, delimiter: args.delimiter })))
}

/// Returns a clock that shows the cluster's time in milliseconds, by which values expire. It shows the local time if
/// the cluster does not answer.
async fn cluster_clock(client: &Client, is_reachable: bool) -> impl Fn() -> u64 + use<> {
    let reported_ms = if is_reachable { client.time_ms().await.ok() } else { None };
    let began = SystemClock.now();
    let began_ms = reported_ms.unwrap_or(began.wall_ms);
    move || began_ms.saturating_add(SystemClock.now().mono.since(began.mono).as_millis() as u64)
}

/// Returns `--batch`, or else the size that suits the keyspace.
fn records_per_batch(args: &ImportArgs, target: &Result<KeyspaceInfo, Error>) -> usize {
    match (args.batch, target) {
        (Some(records), _) => usize::from(records),
        (None, Ok(keyspace)) => BatchSender::records_for(&keyspace.options),
        (None, Err(_)) => FALLBACK_BATCH,
    }
}

/// Prints the totals, and the first lines that were malformed or rejected.
fn print_summary(
    context: &Context,
    name: &str,
    errors: &InputErrors,
    loaded: &LoadResult,
    took: Duration,
) -> Result<(), CliError> {
    // The reader has found the malformed lines, and the loader the rejected ones. Merge them by line number.
    let mut listed = errors.malformed.clone();
    listed.extend(loaded.refused.iter().map(|bad| LineError { line: bad.line, reason: bad.error.to_string() }));
    listed.sort_by_key(|bad| bad.line);
    listed.truncate(LISTED_MAX);

    if context.json() {
        let bad: Vec<Value> = listed.iter().map(|bad| json!({"line": bad.line, "reason": bad.reason})).collect();
        return context.print_json(&json!({
            "imported": loaded.written,
            "malformed": errors.malformed_total,
            "expired": errors.expired,
            "refused": loaded.refused.len(),
            "bad": bad,
            "seconds": took.as_secs_f64(),
            "input_error": errors.failed.as_ref().map(ToString::to_string),
        }));
    }

    // The text lists the bad lines, and ends with the totals.
    for LineError { line, reason } in &listed {
        note(format!("{name}: line {line}: {}", visible(reason.as_bytes())));
    }
    let bad_total = errors.malformed_total + loaded.refused.len() as u64;
    let unlisted = bad_total - listed.len() as u64;
    if unlisted > 0 {
        note(format!("{name}: {} more lines were malformed or rejected", count(unlisted)));
    }

    if errors.expired > 0 {
        let expired = number_of(errors.expired, "expired record");
        note(format!("warning: omitted {expired} of {name}, and left these keys unchanged"));
    }

    let records = number_of(loaded.written, "record");
    let speed = rate(loaded.written, took);
    note(format!("imported {records} in {} ({speed}/s), {} malformed or rejected", span(took), count(bad_total)));
    Ok(())
}

/// Returns how the keyspace stores the records. If the options cannot be read, the writes report the error.
fn loaded_values(target: &Result<KeyspaceInfo, Error>, args: &ImportArgs) -> Result<LoadedValues, CliError> {
    if !args.siblings {
        return match target {
            Ok(keyspace) => Ok(LoadedValues::without_siblings(&keyspace.options)),
            Err(_) => Ok(LoadedValues::Single),
        };
    }

    let what = format!("cannot import siblings into '{}'", args.keyspace);
    let keyspace = target.as_ref().map_err(|error| CliError::client(&what, error))?;
    if LoadedValues::of(&keyspace.options) != LoadedValues::Siblings {
        let why = "only a leaderless keyspace with `--conflicts siblings` stores siblings; nothing was imported";
        return Err(CliError::usage(what, why).remedy("omit --siblings, so that the last record of each key wins"));
    }
    Ok(LoadedValues::Siblings)
}

/// Returns how the command ends. `failed` has ended the input early, `refused` is the error of the first rejected
/// record, and `bad` counts the malformed and rejected records.
fn exit_of_import(
    name: &str,
    keep_going: bool,
    failed: Option<ReadError>,
    refused: Option<&Error>,
    bad: u64,
) -> CommandResult {
    let what = format!("the import of {name} is not complete");
    if let Some(error) = failed {
        return Err(CliError::file(what, error));
    }

    // With `--keep-going`, bad records only change the exit code. Without it, the first one is the error.
    if keep_going {
        return Ok(if bad == 0 { Exit::Ok } else { Exit::Partial });
    }

    if let Some(error) = refused {
        return Err(CliError::client(what, error));
    }
    match bad {
        0 => Ok(Exit::Ok),
        _ => Err(CliError::new(Exit::Failed, "MALFORMED", what, "a line is malformed")
            .remedy("correct the line, or add --keep-going; a repeated import overwrites the earlier keys again")),
    }
}

/// The opened file, or standard input.
struct ImportInput {
    bytes: Box<dyn Read + Send>,
    /// The name of the input in messages.
    name: String,
    /// File size in bytes, if the input is a regular file.
    size: Option<u64>,
}

/// Opens the input. The path `-` means standard input.
fn open(path: &Path) -> Result<ImportInput, CliError> {
    if path == Path::new("-") {
        return Ok(ImportInput { bytes: Box::new(std::io::stdin()), name: "standard input".to_owned(), size: None });
    }

    let name = path.display().to_string();
    let file = File::open(path).or_fail(format!("cannot open {name}"))?;
    let metadata = file.metadata().ok().filter(std::fs::Metadata::is_file);
    Ok(ImportInput { bytes: Box::new(file), name, size: metadata.map(|metadata| metadata.len()) })
}

/// Reads records and sends them to the loader. Stops at the end of the input or when the loader has stopped. Without
/// `keep_going`, also stops at the first malformed line.
fn read_records(
    input: Box<dyn Read + Send>,
    format: Option<Format>,
    mut sender: BatchSender,
    keep_going: bool,
    now_ms: impl Fn() -> u64,
    report_bytes: impl Fn(u64),
) -> InputErrors {
    let mut errors = InputErrors::default();
    let mut reader = match RecordReader::open(input, format) {
        Ok(reader) => reader,
        Err(error) => {
            errors.failed = Some(error);
            return errors;
        }
    };

    // The outer error of an item ends the input. The inner error concerns only one line.
    let consumed = reader.consumed();
    while let Some(item) = reader.next() {
        report_bytes(consumed.load(Ordering::Relaxed));
        match item {
            Ok(Ok(record)) if record.has_expired(now_ms()) => errors.expired += 1,
            Ok(Ok(record)) => {
                if !sender.send(NumberedRecord { line: reader.line(), record }) {
                    break;
                }
            }
            Ok(Err(bad)) => {
                errors.malformed_total += 1;
                if errors.malformed.len() < LISTED_MAX {
                    errors.malformed.push(bad);
                }
                if !keep_going {
                    break;
                }
            }
            Err(error) => {
                errors.failed = Some(error);
                break;
            }
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_all(text: &'static str, keep_going: bool) -> (Vec<u64>, InputErrors) {
        let (sender, mut source) = BatchSender::new(100, LoadedValues::Single);
        let errors = read_records(Box::new(text.as_bytes()), None, sender, keep_going, || 1_766_000_000_000, |_| {});
        (source.blocking_recv().unwrap().iter().map(|numbered| numbered.line).collect(), errors)
    }

    #[test]
    fn malformed_lines_are_skipped_only_with_keep_going() {
        let text = "a\t1\nbroken\nb\t2\n\nc\t3\n";
        let (lines, errors) = read_all(text, true);
        assert_eq!(lines, [1, 3, 5]);
        assert_eq!(errors.malformed_total, 2);
        let (lines, errors) = read_all(text, false);
        assert_eq!(lines, [1]);
        assert_eq!(errors.malformed[0].line, 2);
    }

    #[test]
    fn expired_records_are_counted_and_not_written() {
        let text = "a\t1\texpires_at_ms=1766000000000\nb\t2\texpires_at_ms=1766000000001\nc\t3\n";
        let (lines, errors) = read_all(text, false);
        assert_eq!((lines, errors.expired), (vec![2, 3], 1));
    }

    #[test]
    fn the_exit_code_shows_how_the_import_ended() {
        assert_eq!(exit_of_import("f", true, None, None, 0), Ok(Exit::Ok));
        assert_eq!(exit_of_import("f", true, None, None, 3), Ok(Exit::Partial));
        assert_eq!(exit_of_import("f", false, None, None, 1).unwrap_err().code, "MALFORMED");
        let gone = Error::Unreachable { reason: "refused".into() };
        assert_eq!(exit_of_import("f", false, None, Some(&gone), 1).unwrap_err().exit, Exit::Unreachable);
    }
}
