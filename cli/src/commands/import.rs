//! `fulcrum import`: writes records from a file into a keyspace.
//!
//! Without `--keep-going`, the first malformed or rejected record stops the import. Records sent before that may have
//! been written. With `--keep-going`, all other records are written, and the bad ones are listed with line number and
//! reason. A repeated import overwrites the same keys again.
//!
//! The import omits and counts records that have expired. Writing them would remove the live values of their keys.

mod repeats;

use crate::args::ImportArgs;
use crate::context::{CommandResult, Context, note, print, show_plan};
use crate::exit::{CliError, Exit, OrFail};
use crate::key::{key_fields, show_key};
use crate::loader::{BatchSender, LoadOptions, LoadResult, LoadedValues, NumberedRecord, Overwrite, load};
use crate::outage::OUTAGE;
use crate::records::{Format, InputFormat, LineError, ReadError, RecordReader, Unit};
use crate::render::{ProgressDisplay, Table, count, number_of, rate, shorten, span, visible};
use fulcrum_client::{Client, Error, KeyspaceInfo};
use fulcrum_os::{Clock, SystemClock};
use repeats::{KeyCounter, KeyCounts};
use serde_json::{Value, json};
use std::fs::File;
use std::io::{self, Seek};
use std::path::Path;
use std::time::Duration;

/// Maximum number of bad records that are listed individually. The others are only counted.
const LISTED_MAX: usize = 20;
/// Number of records that a dry run shows, and the screen columns for each value.
const SHOWN_RECORDS: usize = 5;
const SHOWN_COLUMNS: usize = 80;
/// A dry run updates its progress after so many records.
const PROGRESS_RECORDS: u64 = 1000;
/// Records per batch if the options of the keyspace cannot be read.
const FALLBACK_BATCH: usize = 256;
/// Batches queue behind each other, so their deadline grows with `--parallel`: one `--deadline` per this many batches.
const BATCHES_PER_DEADLINE: u64 = 8;

/// What happens to records with the same key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RepeatRule {
    LastWins,
    FirstWins,
    /// Consecutive records become siblings, and do not count as repeated.
    Siblings,
}

impl RepeatRule {
    fn of(args: &ImportArgs) -> Self {
        match (args.if_absent, args.siblings) {
            (true, _) => RepeatRule::FirstWins,
            (false, true) => RepeatRule::Siblings,
            (false, false) => RepeatRule::LastWins,
        }
    }
}

/// What the input contained.
#[derive(Default)]
struct InputReport {
    unit: Unit,
    /// The first malformed or rejected lines, at most `LISTED_MAX`.
    bad: Vec<LineError>,
    /// Number of all malformed lines.
    malformed: u64,
    /// Number of records that the cluster rejected.
    refused: u64,
    /// Number of records that were omitted because they had expired.
    expired: u64,
    /// `None` if the keys could not be counted.
    keys: Option<KeyCounts>,
    /// Reasons why the keyspace may get fewer keys than the input has records.
    warnings: Vec<String>,
    /// The error that has ended the input early.
    failed: Option<ReadError>,
}

/// Imports a file.
pub(crate) async fn run(context: &Context, args: &ImportArgs) -> CommandResult {
    let input = ImportInput::open(args)?;
    if args.dry_run {
        return dry_run(context, args, input);
    }
    let ImportInput { reader, name, progress } = input;

    // The options of the keyspace determine how records are written.
    let (client, session) = context.client_in_session().await?;
    let target = client.admin().show_keyspace(&args.keyspace).await;
    let values = loaded_values(&target, args)?;
    // If not even the first request arrives, the address is probably wrong. Fail at once instead of retrying.
    let is_reachable = !matches!(target, Err(Error::Unreachable { .. }));
    let retry_for = if is_reachable { OUTAGE } else { Duration::ZERO };
    let now_ms = cluster_clock(&client, is_reachable).await;

    let action = if args.if_absent { "keep" } else { "overwrite" };
    let plan = format!("write the records of {name} to keyspace '{}', and {action} keys that exist", args.keyspace);
    progress.display.hidden(|| show_plan(plan));
    let deadline = context.global.deadline.saturating_mul(args.parallel.div_ceil(BATCHES_PER_DEADLINE) as u32);
    let keyspace = session.attach(client.keyspace(&args.keyspace).within(deadline));

    // Another thread parses the input, while this task writes its batches.
    let (mut sender, source) = BatchSender::new(records_per_batch(args, &target), values);
    let keep_going = args.keep_going;
    let rule = RepeatRule::of(args);
    let reading = tokio::task::spawn_blocking(move || {
        read_records(reader, keep_going, rule, now_ms, move |record| sender.send(record))
    });
    let options = LoadOptions {
        parallel: usize::try_from(args.parallel).unwrap_or(1),
        values,
        overwrite: if args.if_absent { Overwrite::Nothing } else { Overwrite::All },
        keep_going,
        retry_for,
    };
    let loaded = load(&keyspace, source, options, |records, _| progress.add(records)).await;
    let mut report = reading.await.or_fail("cannot read the input")?;
    let took = progress.display.finish();
    session.save()?;

    // The summary also precedes an error, because it says how much was written.
    report.add_rejected(&loaded);
    let records = number_of(loaded.written, "record");
    let summary = format!("imported {records} in {} ({}/s)", span(took), rate(loaded.written, took));
    report.print(context, &name, &summary, json!({"imported": loaded.written, "seconds": took.as_secs_f64()}))?;
    let first_refusal = loaded.refused.first().map(|bad| &bad.error);
    exit_of_import(&name, keep_going, report.failed, first_refusal, report.malformed + report.refused)
}

/// Checks the whole input, and shows its first records.
fn dry_run(context: &Context, args: &ImportArgs, input: ImportInput) -> CommandResult {
    let ImportInput { reader, name, progress } = input;
    let mut table = Table::new(&[&reader.unit().to_string()]).whole("key").left(&["value"]);
    let mut first = Vec::new();
    let mut valid = 0_u64;
    let now_ms = SystemClock.now().wall_ms;
    let inspect = |NumberedRecord { line, record }| {
        if first.len() < SHOWN_RECORDS {
            table.row([count(line), show_key(&record.key), shorten(&visible(&record.value), SHOWN_COLUMNS)]);
            key_fields(first.push_mut(json!({"line": line})), &record.key);
        }
        valid += 1;
        if valid.is_multiple_of(PROGRESS_RECORDS) {
            progress.add(PROGRESS_RECORDS);
        }
        true
    };
    let report = read_records(reader, true, RepeatRule::of(args), || now_ms, inspect);
    progress.display.finish();

    if !context.json() && !table.is_empty() {
        print(table.render(context.paint))?;
    }
    let summary = format!("dry run, nothing was written: {}", number_of(valid, "valid record"));
    report.print(context, &name, &summary, json!({"imported": 0, "valid": valid, "first": first}))?;
    let what = format!("the check of {name} failed");
    match report.failed {
        Some(error) => Err(CliError::file(what, error)),
        None if report.malformed == 0 => Ok(Exit::Ok),
        None => Err(CliError::new(Exit::Failed, "MALFORMED", what, number_of(report.malformed, "malformed record"))
            .remedy("correct the file, or import the other records with --keep-going")),
    }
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

impl InputReport {
    fn add_rejected(&mut self, loaded: &LoadResult) {
        let first = loaded.refused.iter().take(LISTED_MAX);
        self.bad.extend(first.map(|bad| LineError { line: bad.line, reason: bad.error.to_string() }));
        self.bad.sort_by_key(|bad| bad.line);
        self.bad.truncate(LISTED_MAX);
        self.refused = loaded.refused.len() as u64;
        if loaded.kept > 0 {
            self.warnings.push(format!("kept {}", number_of(loaded.kept, "existing key")));
        }
    }

    /// Adds the warnings about expired records and repeated keys.
    fn add_warnings(&mut self, keys: io::Result<KeyCounts>, rule: RepeatRule, remedy: Option<&str>) {
        let winner = if rule == RepeatRule::FirstWins { "first" } else { "last" };
        let unit = self.unit;
        if self.expired > 0 {
            let expired = number_of(self.expired, "expired record");
            self.warnings.push(format!("omitted {expired}, and left these keys unchanged"));
        }
        match &keys {
            Ok(KeyCounts { first_repeat: None, .. }) => {}
            Ok(KeyCounts { distinct, repeated, first_repeat: Some((line, earlier)) }) => self.warnings.push(format!(
                "{} with a repeated key, leaving {}; {unit} {line} repeats the key of {unit} {earlier}; the \
                 {winner} record of a key wins{}",
                number_of(*repeated, "record"),
                number_of(*distinct, "distinct key"),
                remedy.map(|remedy| format!("; {remedy}")).unwrap_or_default()
            )),
            Err(error) => self
                .warnings
                .push(format!("cannot check for repeated keys: {error}; set TMPDIR to a folder with free space")),
        }
        self.keys = keys.ok();
    }

    /// Prints the first bad lines, the warnings and the totals. They extend `summary` in text, and `totals` in JSON.
    fn print(&self, context: &Context, name: &str, summary: &str, mut totals: Value) -> Result<(), CliError> {
        if context.json() {
            totals["malformed"] = json!(self.malformed);
            totals["expired"] = json!(self.expired);
            totals["refused"] = json!(self.refused);
            totals["unit"] = json!(self.unit.to_string());
            totals["bad"] = json!(self.bad);
            totals["keys"] = json!(self.keys);
            totals["warnings"] = json!(self.warnings);
            totals["input_error"] = json!(self.failed.as_ref().map(ToString::to_string));
            return context.print_json(&totals);
        }

        for LineError { line, reason } in &self.bad {
            note(format!("{name}: {} {line}: {}", self.unit, visible(reason.as_bytes())));
        }
        let bad_total = self.malformed + self.refused;
        let unlisted = bad_total - self.bad.len() as u64;
        if unlisted > 0 {
            note(format!("{name}: {} more records were malformed or rejected", count(unlisted)));
        }
        for warning in &self.warnings {
            note(format!("warning: {name}: {warning}"));
        }
        match self.failed {
            Some(_) => note(format!("{summary}, before this error")),
            None => note(format!("{summary}, {} malformed or rejected", count(bad_total))),
        }
        Ok(())
    }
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
        _ => Err(CliError::new(Exit::Failed, "MALFORMED", what, "a record is malformed")
            .remedy("correct the record, or add --keep-going; a repeated import overwrites the earlier keys again")),
    }
}

/// The opened file, or standard input.
struct ImportInput {
    reader: RecordReader,
    /// The name of the input in messages.
    name: String,
    progress: InputProgress,
}

/// Shows how much of the input was read.
struct InputProgress {
    display: ProgressDisplay,
    /// A second handle of the file. It shares its offset with the handle of the reader.
    file: Option<File>,
}

impl InputProgress {
    fn add(&self, records: u64) {
        let offset = self.file.as_ref().and_then(|mut file| file.stream_position().ok());
        self.display.read_so_far(offset.unwrap_or(0));
        self.display.add(records);
    }
}

impl ImportInput {
    /// Opens the input, and checks its first bytes and its header. The path `-` means standard input.
    fn open(args: &ImportArgs) -> Result<Self, CliError> {
        let (bytes, name, file): (Box<dyn io::Read + Send>, _, _) = if args.file == Path::new("-") {
            (Box::new(io::stdin()), "standard input".to_owned(), None)
        } else {
            let name = args.file.display().to_string();
            let file = File::open(&args.file).or_fail(format!("cannot open {name}"))?;
            let second = file.try_clone().ok();
            (Box::new(file), name, second)
        };

        let format = args.format.or_else(|| Format::of_name(&args.file).map(InputFormat::from));
        let reader = RecordReader::open(bytes, format, args.layout.clone())
            .map_err(|error| CliError::file(format!("nothing was imported from {name}"), error.source))?;
        let metadata = file.as_ref().and_then(|file| file.metadata().ok()).filter(std::fs::Metadata::is_file);
        let label = format!("{} {name}", if args.dry_run { "check" } else { "import" });
        let display = ProgressDisplay::of_file(&label, metadata.map(|metadata| metadata.len()));
        Ok(ImportInput { reader, name, progress: InputProgress { display, file } })
    }
}

/// Passes the valid records to `send`, until it returns false or the input ends. Without `keep_going`, also stops at
/// the first malformed line.
fn read_records(
    mut reader: RecordReader,
    keep_going: bool,
    rule: RepeatRule,
    now_ms: impl Fn() -> u64,
    mut send: impl FnMut(NumberedRecord) -> bool,
) -> InputReport {
    let mut report = InputReport { unit: reader.unit(), ..InputReport::default() };
    let mut keys = KeyCounter::default();
    let mut previous_key = None;
    while let Some(item) = reader.next() {
        match item {
            Ok(Ok(record)) if record.has_expired(now_ms()) => report.expired += 1,
            Ok(Ok(record)) => {
                let is_sibling = rule == RepeatRule::Siblings
                    && previous_key.replace(record.key.clone()).as_ref() == Some(&record.key);
                if !is_sibling {
                    keys.add(&record.key, reader.line());
                }
                if !send(NumberedRecord { line: reader.line(), record }) {
                    break;
                }
            }
            Ok(Err(bad)) => {
                report.malformed += 1;
                if report.bad.len() < LISTED_MAX {
                    report.bad.push(bad);
                }
                if !keep_going {
                    break;
                }
            }
            Err(error) => report.failed = Some(error),
        }
    }

    // This sends the last batch, which need not wait for the count.
    drop(send);
    report.warnings.extend(reader.warnings());
    report.add_warnings(keys.finish(), rule, reader.remedy_for_repeats());
    report
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::Layout;

    fn reader(text: &'static str) -> RecordReader {
        RecordReader::open(text.as_bytes(), None, Layout::default()).unwrap()
    }

    fn read_all(text: &'static str, keep_going: bool) -> (Vec<u64>, InputReport) {
        let (mut sender, mut source) = BatchSender::new(100, LoadedValues::Single);
        let send = move |record| sender.send(record);
        let report = read_records(reader(text), keep_going, RepeatRule::LastWins, || 1_766_000_000_000, send);
        (source.blocking_recv().unwrap().iter().map(|numbered| numbered.line).collect(), report)
    }

    #[test]
    fn the_warning_names_the_first_repeat_and_the_record_that_wins() {
        for (rule, warning) in [
            (RepeatRule::LastWins, "line 2 repeats the key of line 1; the last record"),
            (RepeatRule::FirstWins, "line 2 repeats the key of line 1; the first record"),
            (RepeatRule::Siblings, "line 4 repeats"),
        ] {
            let report = read_records(reader("a\t1\na\t2\nb\t3\na\t4\n"), false, rule, || 0, |_| true);
            assert!(report.warnings[0].contains(warning), "{:?}", report.warnings);
        }
    }

    #[test]
    fn malformed_lines_are_skipped_only_with_keep_going() {
        let text = "a\t1\nbroken\nb\t2\n\nc\t3\n";
        let (lines, errors) = read_all(text, true);
        assert_eq!(lines, [1, 3, 5]);
        assert_eq!(errors.malformed, 2);
        let (lines, errors) = read_all(text, false);
        assert_eq!(lines, [1]);
        assert_eq!(errors.bad[0].line, 2);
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
