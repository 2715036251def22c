//! Keeps the output of a later run, so that the user can see which test has failed in it.

use crate::exit::{CliError, OrFail};
use crate::render::visible;
use serde::Serialize;
use std::fs::File;
use std::{fmt, fs};
use tempfile::NamedTempFile;

/// Test runners name the failed tests at the end of their output.
const LINES_SHOWN: usize = 5;
const CANNOT_KEEP: &str = "cannot keep the output of the command in a temporary file";

/// Receives both streams of a run. Dropping it deletes the file.
pub(super) struct Capture(NamedTempFile);

impl Capture {
    pub fn new() -> Result<Self, CliError> {
        tempfile::Builder::new().prefix("fulcrum-try-").suffix(".log").tempfile().map(Self).or_fail(CANNOT_KEEP)
    }

    /// Standard output and standard error. They share one position in the file.
    pub fn streams(&self) -> Result<[File; 2], CliError> {
        let stream = || self.0.as_file().try_clone().or_fail(CANNOT_KEEP);
        Ok([stream()?, stream()?])
    }
}

/// Where the output of a failed run is.
#[derive(Serialize)]
pub(super) struct Output {
    run: u64,
    /// `None` if `-v` has shown the output.
    file: Option<String>,
    #[serde(skip)]
    last_lines: Vec<String>,
}

impl Output {
    /// Leaves the file of a run on the disk.
    pub fn keep(run: u64, capture: Option<Capture>) -> Result<Self, CliError> {
        let Some(Capture(file)) = capture else { return Ok(Self { run, file: None, last_lines: Vec::new() }) };
        let (_, path) = file.keep().map_err(|failure| failure.error).or_fail(CANNOT_KEEP)?;
        let bytes = fs::read(&path).or_fail(CANNOT_KEEP)?;
        let lines = bytes.rsplit(|byte| *byte == b'\n').filter(|line| !line.trim_ascii().is_empty());
        let mut last_lines = Vec::from_iter(lines.take(LINES_SHOWN).map(visible));
        last_lines.reverse();
        Ok(Self { run, file: Some(visible(path.as_os_str().as_encoded_bytes())), last_lines })
    }
}

impl fmt::Display for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.file {
            Some(file) => writeln!(f, "the output of run {} is in {file}", self.run)?,
            None => writeln!(f, "the output of run {} is above", self.run)?,
        }
        self.last_lines.iter().try_for_each(|line| writeln!(f, "  | {line}"))
    }
}
