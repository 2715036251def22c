//! `fulcrum export`: writes all records of a keyspace in key order to a file that `fulcrum import` can read.
//! A key with siblings has one record for each of them.
//!
//! A regular file is renamed to its final name only when it is complete. [`crate::output_file`] describes how devices,
//! pipes and links are written.

use crate::args::ExportArgs;
use crate::context::{CommandResult, Context, note, scan_at_levels, show_plan};
use crate::exit::{CliError, Exit, OrFail};
use crate::output_file::OutputFile;
use crate::records::{Format, KeyValueRecord, RecordWriter};
use crate::render::{ProgressDisplay, number_of, span};
use crate::stop_signals::StopSignals;
use fulcrum_client::{Range, Row, Scan};
use futures::TryStreamExt;
use serde_json::json;
use std::path::Path;

/// Exports a keyspace.
pub async fn run(context: &Context, args: &ExportArgs) -> CommandResult {
    let (keyspace, session) = context.keyspace(&args.keyspace).await?;
    let range = args.prefix.as_ref().map_or_else(Range::all, Range::prefix);
    let scan = scan_at_levels(keyspace.scan(range), &args.read);
    let format = args.format.or_else(|| Format::of_name(&args.file)).unwrap_or(Format::Tsv);
    let mut writer = ExportWriter::open(&args.file, format)?;
    let interrupted = interrupted(&writer)?;
    let progress = ProgressDisplay::start(&format!("export '{}'", args.keyspace), None);
    let written = tokio::select! {
        written = copy(scan, &mut writer, &args.keyspace, &progress) => written,
        () = interrupted => Err(CliError::interrupted(
            format!("cannot export '{}'", args.keyspace),
            format!("the command was interrupted; {} was not written", args.file.display()),
        )),
    };
    let took = progress.finish();
    let (records, siblings) = written?;
    writer.finish()?;
    session.save()?;
    let to_file = args.file != Path::new("-");
    if context.json() && to_file {
        context.print_json(&json!({"exported": records, "seconds": took.as_secs_f64()}))?;
    } else {
        note(format!("exported {} in {}", number_of(records, "record"), span(took)));
    }
    if siblings > 0 {
        note(format!(
            "{} belong to keys with siblings; `fulcrum import` keeps all of them only with --siblings",
            number_of(siblings, "record")
        ));
    }
    Ok(Exit::Ok)
}

/// Returns a future that completes on Ctrl-C or SIGTERM if the export uses a temporary file. The caller must then drop
/// the writer, which removes that file.
///
/// Without a temporary file, the signals keep their default action. They can then kill the process even while it is
/// blocked on a full pipe.
fn interrupted(writer: &ExportWriter) -> Result<impl Future<Output = ()> + use<>, CliError> {
    let has_unfinished = writer.file.as_ref().is_some_and(OutputFile::is_unfinished);
    let stopping = has_unfinished.then(StopSignals::listen).transpose()?;
    Ok(async move {
        match stopping {
            Some(mut stopping) => stopping.asked().await,
            None => std::future::pending().await,
        }
    })
}

/// Writes all rows. Returns the number of records, and how many of them belong to keys with siblings.
async fn copy(
    scan: Scan,
    writer: &mut ExportWriter,
    keyspace: &str,
    progress: &ProgressDisplay,
) -> Result<(u64, u64), CliError> {
    let (mut records, mut siblings) = (0, 0);
    let mut pages = std::pin::pin!(scan.pages());
    let what = format!("cannot export '{keyspace}'");
    while let Some(page) = pages.try_next().await.or_fail(&what)? {
        let rows = page.rows.len() as u64;
        for row in page.rows {
            siblings += u64::from(row.siblings > 1);
            writer.write(row)?;
        }
        records += rows;
        progress.add(rows);
    }
    Ok((records, siblings))
}

struct ExportWriter {
    writer: RecordWriter,
    name: String,
    /// The output file, or `None` if the export writes to standard output.
    file: Option<OutputFile>,
}

impl ExportWriter {
    fn open(path: &Path, format: Format) -> Result<Self, CliError> {
        if path == Path::new("-") {
            return Ok(ExportWriter {
                writer: RecordWriter::new(Box::new(std::io::stdout()), format, false),
                name: "standard output".to_owned(),
                file: None,
            });
        }
        let gzip = path.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("gz"));
        let name = path.display().to_string();
        let opened = OutputFile::create(path, None).and_then(|file| Ok((file.writer()?, file)));
        let (output, file) = opened.or_fail(format!("cannot write {name}"))?;
        if file.is_unfinished() && path.exists() {
            show_plan(format!("replace the file {name} when the export is complete"));
        }
        Ok(ExportWriter { writer: RecordWriter::new(Box::new(output), format, gzip), name, file: Some(file) })
    }

    fn write(&mut self, row: Row) -> Result<(), CliError> {
        let record = KeyValueRecord { key: row.key, value: row.value.value, expires_at_ms: row.value.expires_at_ms };
        self.writer.write(&record).map_err(|error| CliError::file(format!("cannot write {}", self.name), error))
    }

    fn finish(self) -> Result<(), CliError> {
        let finished = self.writer.finish().and_then(|()| self.file.map_or(Ok(()), OutputFile::finish));
        finished.map_err(|error| CliError::file(format!("cannot complete {}", self.name), error))
    }
}
