//! `fulcrum import`: writes records from a file into a keyspace.
//!
//! Without `--keep-going`, the first malformed or rejected record stops the import. Records sent before that may have
//! been written. With `--keep-going`, all other records are written, and the bad ones are listed with line number and
//! reason. A repeated import overwrites the same keys again.

use crate::args::ImportArgs;
use crate::context::{CommandResult, Context, note, show_plan};
use crate::exit::{CliError, Exit, OrFail};
use crate::loader::{BatchSender, LoadOptions, LoadedValues, NumberedRecord, Overwrite, load};
use crate::outage::OUTAGE;
use crate::records::{Format, LineError, ReadError, RecordReader};
use crate::render::{ProgressDisplay, count, number_of, rate, span, visible};
use fulcrum_client::{Error, Keyspace, KeyspaceInfo};
use serde_json::{Value, json};
use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Maximum number of bad records that are listed individually. The others are only counted.
const NAMED: usize = 20;
/// Records per batch if the options of the keyspace cannot be read.
const FALLBACK_BATCH: usize = 256;
/// A batch waits for those before it. It gets the deadline once for each so many batches in flight.
const BATCHES_PER_DEADLINE: u64 = 8;

/// Errors that the reading thread found.
#[derive(Default)]
struct ReadResult {
    malformed: Vec<LineError>,
    malformed_total: u64,
    failed: Option<ReadError>,
}

/// Imports a file.
pub async fn run(context: &Context, args: &ImportArgs) -> CommandResult {
    let ImportInput { bytes, name, size } = open(&args.file)?;
    let format = args.format.or_else(|| Format::of_name(&args.file));
    let (client, session) = context.client_in_session().await?;
    let target = client.admin().show_keyspace(&args.keyspace).await;
    let values = loaded_values(&target, args)?;
    // A router that has never answered probably has another address.
    let retry_for = if matches!(target, Err(Error::Unreachable { .. })) { Duration::ZERO } else { OUTAGE };
    let batch = args
        .batch
        .map(usize::from)
        .unwrap_or(target.map_or(FALLBACK_BATCH, |found| BatchSender::records_for(&found.options)));
    show_plan(format!("write the records of {name} to keyspace '{}', and overwrite keys that exist", args.keyspace));
    let deadline = context.global.deadline.saturating_mul(args.parallel.div_ceil(BATCHES_PER_DEADLINE) as u32);
    let keyspace = client.keyspace(&args.keyspace).within(deadline);
    let keyspace = session.session().into_iter().fold(keyspace, Keyspace::in_session);
    let (sender, source) = BatchSender::new(batch, values);
    let keep_going = args.keep_going;
    let progress = Arc::new(ProgressDisplay::of_file(&format!("import {name}"), size));
    let shown = Arc::clone(&progress);
    let reading = tokio::task::spawn_blocking(move || {
        read(bytes, format, sender, keep_going, |so_far| shown.read_so_far(so_far))
    });
    let options = LoadOptions {
        parallel: usize::try_from(args.parallel).unwrap_or(1),
        values,
        overwrite: Overwrite::All,
        keep_going,
        retry_for,
    };
    let loaded = load(&keyspace, source, options, |records, _| progress.add(records)).await;
    let found = reading.await.or_fail("cannot read the input")?;
    let took = progress.finish();
    session.save()?;

    let mut named: Vec<(u64, String)> = found.malformed.into_iter().map(|bad| (bad.line, bad.reason)).collect();
    named.extend(loaded.refused.iter().map(|bad| (bad.line, bad.error.to_string())));
    named.sort();
    let bad_total = found.malformed_total + loaded.refused.len() as u64;
    named.truncate(NAMED);
    if context.json() {
        let bad = named.iter().map(|(line, reason)| json!({"line": line, "reason": reason}));
        context.print_json(&json!({
            "imported": loaded.written,
            "malformed": found.malformed_total,
            "refused": loaded.refused.len(),
            "bad": bad.collect::<Vec<Value>>(),
            "seconds": took.as_secs_f64(),
            "input_error": found.failed.as_ref().map(ToString::to_string),
        }))?;
    } else {
        for (line, reason) in &named {
            note(format!("{name}: line {line}: {}", visible(reason.as_bytes())));
        }
        if bad_total > named.len() as u64 {
            note(format!("{name}: {} more lines were malformed or rejected", count(bad_total - named.len() as u64)));
        }
        let speed = rate(loaded.written, took);
        note(format!(
            "imported {} in {} ({speed}/s), {} malformed or rejected",
            number_of(loaded.written, "record"),
            span(took),
            count(bad_total)
        ));
    }
    ending(&name, keep_going, found.failed, loaded.refused.first().map(|bad| &bad.error), bad_total)
}

/// Returns how the keyspace stores the records. If the options cannot be read, the writes report the error.
fn loaded_values(found: &Result<KeyspaceInfo, Error>, args: &ImportArgs) -> Result<LoadedValues, CliError> {
    let what = || format!("cannot import siblings into '{}'", args.keyspace);
    match (found, args.siblings) {
        (Ok(keyspace), true) if LoadedValues::of(&keyspace.options) == LoadedValues::Siblings => {
            Ok(LoadedValues::Siblings)
        }
        (Ok(_), true) => {
            let why = "only a leaderless keyspace with `--conflicts siblings` stores siblings; nothing was imported";
            Err(CliError::usage(what(), why).remedy("omit --siblings, so that the last record of each key wins"))
        }
        (Err(error), true) => Err(CliError::client(what(), error)),
        (Ok(keyspace), false) => Ok(LoadedValues::without_siblings(&keyspace.options)),
        (Err(_), false) => Ok(LoadedValues::Single),
    }
}

fn ending(name: &str, keep_going: bool, failed: Option<ReadError>, refused: Option<&Error>, bad: u64) -> CommandResult {
    let what = format!("the import of {name} is not complete");
    if let Some(error) = failed {
        return Err(CliError::file(what, error));
    }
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

struct ImportInput {
    bytes: Box<dyn Read + Send>,
    name: String,
    /// File size in bytes, if the input is a regular file.
    size: Option<u64>,
}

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
fn read(
    input: Box<dyn Read + Send>,
    format: Option<Format>,
    mut sender: BatchSender,
    keep_going: bool,
    so_far: impl Fn(u64),
) -> ReadResult {
    let mut found = ReadResult::default();
    let reader = match RecordReader::open(input, format) {
        Ok(reader) => reader,
        Err(error) => {
            found.failed = Some(error);
            return found;
        }
    };
    let consumed = reader.consumed();
    for (line, item) in (1..).zip(reader) {
        so_far(consumed.load(Ordering::Relaxed));
        match item {
            Ok(Ok(record)) => {
                if !sender.send(NumberedRecord { line, record }) {
                    break;
                }
            }
            Ok(Err(bad)) => {
                found.malformed_total += 1;
                if found.malformed.len() < NAMED {
                    found.malformed.push(bad);
                }
                if !keep_going {
                    break;
                }
            }
            Err(error) => {
                found.failed = Some(error);
                break;
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_all(text: &'static str, keep_going: bool) -> (Vec<u64>, ReadResult) {
        let (sender, mut source) = BatchSender::new(100, LoadedValues::Single);
        let found = read(Box::new(text.as_bytes()), None, sender, keep_going, |_| {});
        (source.blocking_recv().unwrap().iter().map(|numbered| numbered.line).collect(), found)
    }

    #[test]
    fn malformed_lines_are_skipped_only_with_keep_going() {
        let text = "a\t1\nbroken\nb\t2\n\nc\t3\n";
        let (lines, found) = read_all(text, true);
        assert_eq!(lines, [1, 3, 5]);
        assert_eq!(found.malformed_total, 2);
        let (lines, found) = read_all(text, false);
        assert_eq!(lines, [1]);
        assert_eq!(found.malformed[0].line, 2);
    }

    #[test]
    fn the_exit_code_shows_how_the_import_ended() {
        assert_eq!(ending("f", true, None, None, 0), Ok(Exit::Ok));
        assert_eq!(ending("f", true, None, None, 3), Ok(Exit::Partial));
        assert_eq!(ending("f", false, None, None, 1).unwrap_err().code, "MALFORMED");
        let gone = Error::Unreachable { reason: "refused".into() };
        assert_eq!(ending("f", false, None, Some(&gone), 1).unwrap_err().exit, Exit::Unreachable);
    }
}
