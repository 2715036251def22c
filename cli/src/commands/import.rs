//! `fulcrum import`: writes records from a file into a keyspace.
//!
//! Without `--keep-going`, the first malformed or rejected record stops the import. Records sent before that may have
//! been written. With `--keep-going`, all other records are written, and the bad ones are listed with line number and
//! reason.
//!
//! Only `--replace` replaces a different value. Without it, such a record is a conflict, and counts as rejected. An
//! equal value is no conflict, so an interrupted import can be repeated.
//!
//! The import omits and counts records that have expired. Writing them would remove the live values of their keys.

mod repeats;

use crate::args::ImportArgs;
use crate::context::{CommandResult, Context, note, print, show_plan};
use crate::exit::{CliError, Exit, OrFail};
use crate::key::{key_fields, show_key};
use crate::loader::{
    BatchSender, LoadOptions, LoadResult, LoadedValues, NumberedRecord, OnDifference, Overwrite, RejectedRecord, load,
};
use crate::outage::OUTAGE;
use crate::records::{Format, InputFormat, KeyValueRecord, LineError, ReadError, RecordReader, Unit};
use crate::render::{ProgressDisplay, Table, count, number_of, rate, shorten, span, visible};
use fulcrum_client::{Client, Error, KeyspaceInfo};
use fulcrum_os::{Clock, SystemClock};
use fulcrum_types::{RequestError, Right};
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
const CONFLICT_REMEDY: &str = "add --replace to replace the values, or --if-absent to keep them";
const WITHOUT_READ: &str = "add --replace, which overwrites the values";

/// What happens to a record whose key has a different value, in the keyspace or in an earlier record.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ConflictRule {
    Stop,
    Replace,
    Keep,
}

impl ConflictRule {
    fn of(args: &ImportArgs) -> Self {
        match (args.replace, args.if_absent) {
            (true, _) => ConflictRule::Replace,
            (false, true) => ConflictRule::Keep,
            (false, false) => ConflictRule::Stop,
        }
    }

    /// If the options are unknown, the writes get conditions. A leaderless keyspace rejects those.
    fn overwrite(self, target: Option<&KeyspaceInfo>) -> Overwrite {
        let on_difference = match self {
            ConflictRule::Replace => return Overwrite::All,
            ConflictRule::Keep => OnDifference::Keep,
            ConflictRule::Stop => OnDifference::Reject,
        };
        target.map_or(Overwrite::Nothing(on_difference), |target| Overwrite::nothing(&target.options, on_difference))
    }
}

/// How [`read_records`] treats the records.
#[derive(Clone, Copy)]
struct ReadRules {
    keep_going: bool,
    conflicts: ConflictRule,
    /// Whether consecutive records with the same key are siblings, and do not count as repeated.
    has_siblings: bool,
    /// Whether the input is a named file. A pipe usually comes from a program, which writes no header.
    is_file: bool,
}

impl ReadRules {
    fn of(args: &ImportArgs, has_siblings: bool) -> Self {
        let is_file = args.file != Path::new("-");
        ReadRules { keep_going: args.keep_going, conflicts: ConflictRule::of(args), has_siblings, is_file }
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
    /// Number of the rejected records whose key has a different value.
    conflicts: u64,
    /// Number of records that have the key of the previous record, and are its siblings.
    siblings: u64,
    /// Number of records that were omitted because they had expired.
    expired: u64,
    /// `None` if the keys could not be counted.
    keys: Option<KeyCounts>,
    /// Reasons why the keyspace may get other keys than the user expects.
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

    let rule = ConflictRule::of(args);
    let action = match rule {
        ConflictRule::Stop => "reject those whose keys have different values",
        ConflictRule::Replace => "overwrite keys that exist",
        ConflictRule::Keep => "keep keys that exist",
    };
    let plan = format!("write the records of {name} to keyspace '{}', and {action}", args.keyspace);
    progress.display.hidden(|| show_plan(plan));
    let deadline = context.global.deadline.saturating_mul(args.parallel.div_ceil(BATCHES_PER_DEADLINE) as u32);
    let keyspace = session.attach(client.keyspace(&args.keyspace).within(deadline));

    // Another thread parses the input, while this task writes its batches.
    let (mut sender, source) = BatchSender::new(records_per_batch(args, &target), values);
    let rules = ReadRules::of(args, values == LoadedValues::Siblings);
    let reading =
        tokio::task::spawn_blocking(move || read_records(reader, rules, now_ms, move |record| sender.send(record)));
    let options = LoadOptions {
        parallel: usize::try_from(args.parallel).unwrap_or(1),
        values,
        overwrite: rule.overwrite(target.as_ref().ok()),
        keep_going: args.keep_going,
        retry_for,
    };
    let loaded = load(&keyspace, source, options, |records, _| progress.add(records)).await;
    let mut report = reading.await.or_fail("cannot read the input")?;
    let took = progress.display.finish();
    session.save()?;

    // The summary also precedes an error, because it says how much was written.
    report.add_rejected(&loaded);
    let records = number_of(loaded.written, "record");
    let mut summary = format!("imported {records} in {} ({}/s)", span(took), rate(loaded.written, took));
    if loaded.kept > 0 {
        let kept = if rule == ConflictRule::Keep { "existing key" } else { "equal value" };
        summary += &format!(", kept {}", number_of(loaded.kept, kept));
    }
    let totals = json!({"imported": loaded.written, "kept": loaded.kept, "seconds": took.as_secs_f64()});
    report.print(context, &name, &summary, totals)?;
    exit_of_import(&name, options, report.failed, loaded.refused.first(), report.malformed + report.refused)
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
    let rules = ReadRules { keep_going: true, ..ReadRules::of(args, may_have_siblings(args)) };
    let mut report = read_records(reader, rules, || now_ms, inspect);
    progress.display.finish();
    if report.siblings > 0 && !args.siblings {
        let records = number_of(report.siblings, "record");
        report
            .warnings
            .push(format!("{records} with the previous key; only a keyspace with siblings keeps all values"));
    }

    if !context.json() && !table.is_empty() {
        print(table.render(context.paint))?;
    }
    let summary = format!("dry run, nothing was written: {}", number_of(valid, "valid record"));
    report.print(context, &name, &summary, json!({"imported": 0, "valid": valid, "first": first}))?;
    let what = format!("the check of {name} failed");
    if let Some(error) = report.failed {
        return Err(CliError::file(what, error));
    }
    if report.malformed > 0 {
        return Err(CliError::new(Exit::Failed, "MALFORMED", what, number_of(report.malformed, "malformed record"))
            .remedy("correct the file, or import the other records with --keep-going"));
    }
    match report.keys {
        None => Err(CliError::file(what, "repeated keys were not counted")),
        Some(keys) if keys.first_conflict.is_some() && rules.conflicts == ConflictRule::Stop => {
            Err(conflict_error(what, "records have the same key and different values"))
        }
        Some(_) => Ok(Exit::Ok),
    }
}

fn conflict_error(what: String, why: &str) -> CliError {
    CliError::new(Exit::ConditionFailed, "DIFFERENT_VALUE", what, why).remedy(CONFLICT_REMEDY)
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
        self.conflicts = loaded.refused.iter().filter(|bad| bad.is_conflict).count() as u64;
    }

    /// Adds the warnings about expired records and repeated keys.
    fn add_warnings(&mut self, keys: io::Result<KeyCounts>, rule: ConflictRule, remedy: Option<&str>) {
        let unit = self.unit;
        if self.expired > 0 {
            let expired = number_of(self.expired, "expired record");
            self.warnings.push(format!("omitted {expired}, and left these keys unchanged"));
        }
        match &keys {
            Ok(KeyCounts { first_repeat: None, .. }) => {}
            Ok(KeyCounts { distinct, repeated, first_repeat: Some(first_repeat), first_conflict }) => {
                let (line, earlier) = first_conflict.unwrap_or(*first_repeat);
                let outcome = match rule {
                    _ if first_conflict.is_none() => " with the same value",
                    ConflictRule::Stop => " with a different value or expiry",
                    ConflictRule::Replace => "; the last record of a key wins",
                    ConflictRule::Keep => "; the first record of a key wins",
                };
                self.warnings.push(format!(
                    "{} with a repeated key, leaving {}; {unit} {line} repeats the key of {unit} {earlier}{outcome}{}",
                    number_of(*repeated, "record"),
                    number_of(*distinct, "distinct key"),
                    remedy.map(|remedy| format!("; {remedy}")).unwrap_or_default()
                ));
            }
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
            totals["conflicts"] = json!(self.conflicts);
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

/// Returns whether consecutive records with the same key can be siblings. An export writes them that way.
fn may_have_siblings(args: &ImportArgs) -> bool {
    args.siblings || args.layout.key().is_none()
}

/// Returns how the keyspace stores the records. If the options cannot be read, the writes report the error.
fn loaded_values(target: &Result<KeyspaceInfo, Error>, args: &ImportArgs) -> Result<LoadedValues, CliError> {
    if !args.siblings {
        return match target {
            Ok(keyspace)
                if may_have_siblings(args) && LoadedValues::of(&keyspace.options) == LoadedValues::Siblings =>
            {
                Ok(LoadedValues::Siblings)
            }
            Ok(keyspace) => Ok(LoadedValues::without_siblings(&keyspace.options)),
            Err(_) => Ok(LoadedValues::Single),
        };
    }

    let what = format!("cannot import siblings into '{}'", args.keyspace);
    let keyspace = target.as_ref().map_err(|error| CliError::client(&what, error))?;
    if LoadedValues::of(&keyspace.options) != LoadedValues::Siblings {
        let why = "only a leaderless keyspace with `--conflicts siblings` stores siblings; nothing was imported";
        return Err(
            CliError::usage(what, why).remedy("omit --siblings; with --replace, the last record of each key wins")
        );
    }
    Ok(LoadedValues::Siblings)
}

/// Returns how the command ends. `failed` has ended the input early, `refused` is the first rejected
/// record, and `bad` counts the malformed and rejected records.
fn exit_of_import(
    name: &str,
    options: LoadOptions,
    failed: Option<ReadError>,
    refused: Option<&RejectedRecord>,
    bad: u64,
) -> CommandResult {
    let what = format!("the import of {name} is not complete");
    if let Some(error) = failed {
        return Err(CliError::file(what, error));
    }

    // With `--keep-going`, bad records only change the exit code. Without it, the first one is the error.
    if options.keep_going {
        return Ok(if bad == 0 { Exit::Ok } else { Exit::Partial });
    }

    if let Some(refused) = refused {
        if refused.is_conflict {
            return Err(conflict_error(
                what,
                "a key has a different value or expiry than its record; no value was replaced",
            ));
        }
        let failure = CliError::client(what, &refused.error);
        return Err(match (options.overwrite, refused.error.request_error()) {
            (
                Overwrite::Nothing(_) | Overwrite::NothingRead(..),
                Some(RequestError::Denied { right: Right::Read, .. }),
            ) => failure
                .remedy(format!("the import reads the keys to protect their values; grant `read`, or {WITHOUT_READ}")),
            (Overwrite::NothingRead(_, quorum), Some(RequestError::NoQuorum { .. })) => failure.remedy(format!(
                "the import first reads each key from {quorum} replicas; start the missing ones, or {WITHOUT_READ}"
            )),
            _ => failure,
        });
    }
    match bad {
        0 => Ok(Exit::Ok),
        _ => Err(CliError::new(Exit::Failed, "MALFORMED", what, "a record is malformed")
            .remedy("correct the record, or add --keep-going, and repeat the import")),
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
            let name = visible(args.file.as_os_str().as_encoded_bytes());
            let file = File::open(&args.file).or_fail(format!("cannot open {name}"))?;
            let second = file.try_clone().ok();
            (Box::new(file), name, second)
        };

        let format = Format::of_name(&args.file).map(InputFormat::from);
        let reader = RecordReader::open(bytes, format, args.layout.clone())
            .map_err(|error| CliError::file(format!("nothing was imported from {name}"), error.source))?;
        let metadata = file.as_ref().and_then(|file| file.metadata().ok()).filter(std::fs::Metadata::is_file);
        let label = format!("{} {name}", if args.dry_run { "check" } else { "import" });
        let display = ProgressDisplay::of_file(&label, metadata.map(|metadata| metadata.len()));
        Ok(ImportInput { reader, name, progress: InputProgress { display, file } })
    }
}

/// Passes the valid records to `send`, until it returns false or the input ends. Without `--keep-going`, also stops at
/// the first malformed line.
fn read_records(
    mut reader: RecordReader,
    rules: ReadRules,
    now_ms: impl Fn() -> u64,
    mut send: impl FnMut(NumberedRecord) -> bool,
) -> InputReport {
    let mut report = InputReport { unit: reader.unit(), ..InputReport::default() };
    let mut keys = KeyCounter::default();
    let mut previous_key = None;
    let mut next = reader.next();
    match &next {
        None => report.warnings.push("found no record".to_owned()),
        Some(Ok(Ok(first))) if rules.is_file && reader.may_read_header() => report.warnings.push(header_warning(first)),
        Some(_) => {}
    }
    while let Some(item) = next.take().or_else(|| reader.next()) {
        match item {
            Ok(Ok(record)) if record.has_expired(now_ms()) => report.expired += 1,
            Ok(Ok(record)) => {
                let is_sibling =
                    rules.has_siblings && previous_key.replace(record.key.clone()).as_ref() == Some(&record.key);
                if is_sibling {
                    report.siblings += 1;
                } else {
                    keys.add(&record, reader.line());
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
                if !rules.keep_going {
                    break;
                }
            }
            Err(error) => report.failed = Some(error),
        }
    }

    // This sends the last batch, which need not wait for the count.
    drop(send);
    report.warnings.extend(reader.warning());
    report.add_warnings(keys.finish(), rules.conflicts, reader.remedy_for_repeats());
    report
}

fn header_warning(first: &KeyValueRecord) -> String {
    let [key, value] = [show_key(&first.key), visible(&first.value)].map(|text| shorten(&text, SHOWN_COLUMNS));
    format!(
        "the first record has the key '{key}' and the value '{value}'; if that is a header, import with `--key-column \
         NAME --value-column NAME`, and delete that key if it was written; otherwise add `--format tsv-export`"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::{KeyTemplate, Layout};

    fn reader(text: &'static str) -> RecordReader {
        RecordReader::open(text.as_bytes(), None, Layout::default()).unwrap()
    }

    fn read_all(text: &'static str, keep_going: bool) -> (Vec<u64>, InputReport) {
        let (mut sender, mut source) = BatchSender::new(100, LoadedValues::Single);
        let send = move |record| sender.send(record);
        let rules = ReadRules { keep_going, conflicts: ConflictRule::Stop, has_siblings: false, is_file: false };
        let report = read_records(reader(text), rules, || 1_766_000_000_000, send);
        (source.blocking_recv().unwrap().iter().map(|numbered| numbered.line).collect(), report)
    }

    #[test]
    fn the_warning_names_the_first_repeat_and_the_record_that_wins() {
        for (conflicts, has_siblings, warning) in [
            (ConflictRule::Replace, false, "line 2 repeats the key of line 1; the last record"),
            (ConflictRule::Keep, false, "line 2 repeats the key of line 1; the first record"),
            (ConflictRule::Stop, true, "line 4 repeats the key of line 1 with a different value"),
        ] {
            let rules = ReadRules { keep_going: false, conflicts, has_siblings, is_file: false };
            let report = read_records(reader("a\t1\na\t2\nb\t3\na\t4\n"), rules, || 0, |_| true);
            assert!(report.warnings[0].contains(warning), "{:?}", report.warnings);
        }
    }

    fn warnings(text: &'static str, layout: Layout, is_file: bool) -> Vec<String> {
        let rules = ReadRules { keep_going: false, conflicts: ConflictRule::Stop, has_siblings: false, is_file };
        read_records(RecordReader::open(text.as_bytes(), None, layout).unwrap(), rules, || 0, |_| true).warnings
    }

    fn by_id() -> Layout {
        Layout { key: Some(KeyTemplate::parse("<id>").unwrap()), ..Layout::default() }
    }

    #[test]
    fn one_warning_quotes_the_first_record_of_a_file_of_pairs_until_an_option_settles_it() {
        let text = "id\tprice (EUR)\nx\t3\n";
        let [warning] = &warnings(text, Layout::default(), true)[..] else { panic!("expected one warning") };
        for part in ["'id'", "'price (EUR)'", "--key-column", "--format tsv-export"] {
            assert!(warning.contains(part), "{warning}");
        }
        let export = Layout { format: Some(InputFormat::TsvExport), ..Layout::default() };
        for (layout, is_file) in [(export, true), (by_id(), true), (Layout::default(), false)] {
            assert_eq!(warnings(text, layout, is_file), [""; 0]);
        }
    }

    #[test]
    fn a_repeated_key_with_a_later_expiry_is_reported_as_different() {
        let text = "a\t1\texpires_at_ms=1766000000000\na\t1\texpires_at_ms=1766000000001\n";
        assert!(warnings(text, Layout::default(), false)[0].ends_with("with a different value or expiry"));
    }

    #[test]
    fn an_input_without_a_record_gets_a_warning() {
        for (text, layout) in [("", Layout::default()), ("\n", Layout::default()), ("id,v\n", by_id()), ("[]", by_id())]
        {
            assert_eq!(warnings(text, layout, true), ["found no record"]);
        }
    }

    #[test]
    fn malformed_lines_are_skipped_only_with_keep_going() {
        let text = "a\t1\nbroken\nb\t2\n\nc\t3\n";
        let (lines, errors) = read_all(text, true);
        assert_eq!(lines, [1, 3, 5]);
        assert_eq!(errors.malformed, 1);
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

    fn options(keep_going: bool) -> LoadOptions {
        let overwrite = Overwrite::NothingRead(OnDifference::Reject, 3);
        LoadOptions { parallel: 1, values: LoadedValues::Single, overwrite, keep_going, retry_for: Duration::ZERO }
    }

    #[test]
    fn a_failed_read_of_the_keys_names_the_option_that_omits_it() {
        let denied = |right| RequestError::Denied { scope: "k".into(), right };
        for (error, helps) in [
            (denied(Right::Read), true),
            (RequestError::NoQuorum { reachable: 2, required: 3 }, true),
            (denied(Right::Write), false),
        ] {
            let refused = RejectedRecord { line: 1, error: Error::Request(error), is_conflict: false };
            let failure = exit_of_import("f", options(false), None, Some(&refused), 1).unwrap_err();
            assert_eq!(failure.remedy.is_some_and(|remedy| remedy.contains("--replace")), helps);
        }
    }

    #[test]
    fn the_exit_code_shows_how_the_import_ended() {
        assert_eq!(exit_of_import("f", options(true), None, None, 0), Ok(Exit::Ok));
        assert_eq!(exit_of_import("f", options(true), None, None, 3), Ok(Exit::Partial));
        assert_eq!(exit_of_import("f", options(false), None, None, 1).unwrap_err().code, "MALFORMED");
        let gone =
            RejectedRecord { line: 1, error: Error::Unreachable { reason: "refused".into() }, is_conflict: false };
        assert_eq!(exit_of_import("f", options(false), None, Some(&gone), 1).unwrap_err().exit, Exit::Unreachable);
    }
}
