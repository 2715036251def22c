//! `fulcrum export`: writes all records of a keyspace in key order to a file that `fulcrum import` can read.
//! A key with siblings has one record for each of them.
//!
//! A regular file is renamed to its final name only when it is complete. [`crate::output_file`] describes how devices,
//! pipes and links are written.

use super::prefix_hint::suggest_tuple;
use crate::args::ExportArgs;
use crate::context::{CommandResult, Context, ScanSource, key_from, note, prefix_range, show_plan};
use crate::exit::{CliError, Exit, OrFail};
use crate::key::shell_word;
use crate::output_file::OutputFile;
use crate::records::{Format, KeyValueRecord, RecordWriter};
use crate::render::{ProgressDisplay, number_of, span, visible, visible_lines};
use crate::stop_signals::StopSignals;
use fulcrum_client::{Row, Scan};
use futures::TryStreamExt;
use serde_json::json;
use std::io::{self, IsTerminal, Write};
use std::path::Path;

/// Only the owner can read an export, because it bypasses the rights of the keyspace.
const FILE_MODE: u32 = 0o600;
/// The buffer for a regular file.
const FILE_BUFFER_BYTES: usize = 64 * 1024;
/// The buffer for any other output. The scan keeps its snapshot if the reader of a pipe takes this much in 9 minutes.
const PIPE_BUFFER_BYTES: usize = 8 * 1024;
/// The progress display reads a clock, so it counts in steps of this many rows.
const PROGRESS_ROWS: u64 = 64;

/// Exports a keyspace.
pub(crate) async fn run(context: &Context, args: &ExportArgs) -> CommandResult {
    let (client, session) = context.client_in_session().await?;
    let keyspace = session.attach(client.keyspace(&args.keyspace));
    let range = prefix_range(args.prefix.as_deref())?;
    let keeps_history = true;
    let source = ScanSource::open(&client, &keyspace, args.snapshot, keeps_history).await?;
    let scan = source.scan(range, &args.read, args.allow_torn);
    let format = args.format.or_else(|| Format::of_name(&args.file)).unwrap_or(Format::Tsv);
    let mut writer = ExportWriter::open(&args.file, format)?;

    // Copy the rows. After an error or a signal, dropping the writer removes its temporary file.
    let interrupted = interrupted(&writer)?;
    let progress = ProgressDisplay::start(&format!("export '{}'", args.keyspace), None);
    let written = tokio::select! {
        written = copy(scan, &mut writer, &args.keyspace, &progress) => written,
        () = interrupted => Err(CliError::interrupted(
            format!("cannot export '{}'", args.keyspace),
            format!("the command was interrupted; {} was not written", writer.name),
        )),
    };
    let took = progress.finish();
    let watch_token = source.watch_token().map(|token| token.to_string());
    source.close().await;
    let ExportCounts { records, siblings } = written?;
    writer.finish()?;
    session.save()?;

    // If the records went to standard output, JSON there would corrupt them.
    let to_file = args.file != Path::new("-");
    if context.json() && to_file {
        context.print_json(&json!({"exported": records, "seconds": took.as_secs_f64(), "watch_token": watch_token}))?;
    } else {
        note(format!("exported {} in {}", number_of(records, "record"), span(took)));
        if let Some(token) = watch_token {
            note(format!("follow later changes with `{} --from {token}`", watch_command(args)?));
            note("by default, that works for a day or 36 MiB of changes per group; the option `history` keeps more");
        }
    }
    if records == 0 {
        suggest_tuple(context, &keyspace, args.prefix.as_deref(), &args.read).await;
    }
    if siblings > 0 {
        note(format!(
            "{} belong to keys with siblings; only a keyspace with `--conflicts siblings` can import all of them",
            number_of(siblings, "record")
        ));
    }
    Ok(Exit::Ok)
}

/// Returns the command that watches the exported keys.
fn watch_command(args: &ExportArgs) -> Result<String, CliError> {
    let command = format!("fulcrum watch {}", args.keyspace);
    match args.prefix.as_deref() {
        None | Some("") => Ok(command),
        Some(prefix) => Ok(format!("{command} --prefix {}", shell_word(&key_from(prefix, false)?))),
    }
}

/// Returns a future that completes on Ctrl-C or SIGTERM if the export uses a temporary file. The caller must then drop
/// the writer, which removes that file.
///
/// Without a temporary file, the signals keep their default action. They can then kill the process even while it is
/// blocked on a full pipe.
fn interrupted(writer: &ExportWriter) -> Result<impl Future<Output = ()> + use<>, CliError> {
    let has_unfinished = writer.file.as_ref().is_some_and(OutputFile::is_unfinished);
    let signals = if has_unfinished { Some(StopSignals::listen()?) } else { None };
    Ok(async move {
        match signals {
            Some(mut signals) => signals.received().await,
            None => std::future::pending().await,
        }
    })
}

/// What an export has written.
#[derive(Default)]
struct ExportCounts {
    records: u64,
    /// Number of the records that belong to keys with siblings.
    siblings: u64,
}

/// Writes all rows of the scan. It takes them one by one, which renews the snapshot while a slow pipe takes a page.
async fn copy(
    scan: Scan,
    writer: &mut ExportWriter,
    keyspace: &str,
    progress: &ProgressDisplay,
) -> Result<ExportCounts, CliError> {
    let what = format!("cannot export '{keyspace}'");
    let mut counts = ExportCounts::default();
    let mut rows = std::pin::pin!(scan.rows());

    while let Some(row) = rows.try_next().await.or_fail(&what)? {
        if row.siblings > 1 {
            counts.siblings += 1;
        }
        writer.write(row)?;
        counts.records += 1;
        if counts.records % PROGRESS_ROWS == 0 {
            progress.add(PROGRESS_ROWS);
        }
    }
    progress.add(counts.records % PROGRESS_ROWS);
    Ok(counts)
}

/// Standard output. On a terminal, it escapes the control codes that the formats leave in keys and values.
struct StandardOutput;

impl Write for StandardOutput {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        let mut output = io::stdout();
        if !output.is_terminal() {
            return output.write(lines);
        }
        output.write_all(visible_lines(lines).as_bytes()).map(|()| lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stdout().flush()
    }
}

/// The output of an export. Its errors name the file.
struct ExportWriter {
    writer: RecordWriter,
    name: String,
    /// The output file, or `None` if the export writes to standard output.
    file: Option<OutputFile>,
}

impl ExportWriter {
    /// Opens the output. The path `-` means standard output, and the extension `.gz` turns compression on.
    fn open(path: &Path, format: Format) -> Result<Self, CliError> {
        let gzip = path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("gz"));
        if path == Path::new("-") {
            return Ok(ExportWriter {
                writer: RecordWriter::new(Box::new(StandardOutput), format, gzip, PIPE_BUFFER_BYTES),
                name: "standard output".to_owned(),
                file: None,
            });
        }

        let name = visible(path.as_os_str().as_encoded_bytes());
        let what = format!("cannot write {name}");
        let file = OutputFile::create(path, Some(FILE_MODE)).or_fail(&what)?;
        let output = file.writer().or_fail(what)?;
        if file.is_unfinished() && path.exists() {
            show_plan(format!("replace the file {name} when the export is complete"));
        }
        let buffer_bytes = if file.is_unfinished() { FILE_BUFFER_BYTES } else { PIPE_BUFFER_BYTES };
        let writer = RecordWriter::new(Box::new(output), format, gzip, buffer_bytes);
        Ok(ExportWriter { writer, name, file: Some(file) })
    }

    fn write(&mut self, row: Row) -> Result<(), CliError> {
        let record = KeyValueRecord { key: row.key, value: row.value.value, expires_at_ms: row.value.expires_at_ms };
        self.writer.write(&record).map_err(|error| CliError::file(format!("cannot write {}", self.name), error))
    }

    /// Flushes the records, and gives a temporary file its final name.
    fn finish(self) -> Result<(), CliError> {
        let what = format!("cannot complete {}", self.name);
        self.writer.finish().or_fail(&what)?;
        if let Some(file) = self.file {
            file.finish().or_fail(what)?;
        }
        Ok(())
    }
}
