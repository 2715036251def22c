//! Progress display for long operations: a bar on a terminal, otherwise a plain line every few seconds.

use crate::{count, rate, visible};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use std::io::{self, Write};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// Interval between the progress lines that are printed instead of a bar when standard error is not a terminal.
const LINE_EVERY: Duration = Duration::from_secs(5);
const DRAWS_PER_SECOND: u8 = 10;

/// A progress display on standard error.
pub struct ProgressDisplay {
    /// Hidden if standard error is not a terminal.
    bar: ProgressBar,
    unit: BarUnit,
    state: Mutex<ProgressState>,
}

/// What the position of the bar counts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BarUnit {
    Items,
    /// Bytes or parts of the input. The number of records is shown next to the bar.
    Input,
}

#[derive(Default)]
struct ProgressState {
    /// Number of completed items.
    done: u64,
    /// The elapsed time at which the last line was printed.
    last_line: Duration,
}

impl ProgressDisplay {
    /// Starts a display that counts items. `total` is their number, if it is known.
    #[must_use]
    pub fn start(label: &str, total: Option<u64>) -> Self {
        let template = match total {
            Some(_) => "{prefix} {bar:40.cyan/dim} {human_pos}/{human_len} {per_sec:0} {eta}",
            None => "{prefix} {spinner} {human_pos} {per_sec:0}",
        };
        Self::new(label, template, total, BarUnit::Items)
    }

    /// Starts a display whose bar counts parts, such as shard groups. The number of parts is known, but the number of
    /// records in them is not.
    #[must_use]
    pub fn of_parts(label: &str, parts: u64) -> Self {
        let template = "{prefix} {bar:40.cyan/dim} {human_pos}/{human_len} {msg} {eta}";
        Self::new(label, template, Some(parts), BarUnit::Input)
    }

    /// Starts a display for reading a file. `bytes` is its size, if it is known.
    #[must_use]
    pub fn of_file(label: &str, bytes: Option<u64>) -> Self {
        match bytes {
            Some(_) => {
                Self::new(label, "{prefix} {bar:40.cyan/dim} {bytes}/{total_bytes} {msg} {eta}", bytes, BarUnit::Input)
            }
            None => Self::start(label, None),
        }
    }

    fn new(label: &str, template: &str, length: Option<u64>, unit: BarUnit) -> Self {
        let bar = ProgressBar::with_draw_target(length, ProgressDrawTarget::stderr_with_hz(DRAWS_PER_SECOND));
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style.progress_chars("━╸─"));
        }
        bar.set_prefix(visible(label.as_bytes()));
        ProgressDisplay { bar, unit, state: Mutex::default() }
    }

    /// Increases the count of completed items by `items`.
    pub fn add(&self, items: u64) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.done += items;
        match self.unit {
            BarUnit::Items => self.bar.set_position(state.done),
            BarUnit::Input => self.bar.set_message(format!("{} records", count(state.done))),
        }

        let elapsed = self.bar.elapsed();
        if self.bar.is_hidden() && elapsed >= state.last_line + LINE_EVERY {
            state.last_line = elapsed;
            self.print_line(state.done, elapsed);
        }
    }

    fn print_line(&self, done: u64, elapsed: Duration) {
        let mut line = format!("{}: {}", self.bar.prefix(), count(done));
        if self.unit == BarUnit::Items
            && let Some(total) = self.bar.length()
        {
            line += &format!(" of {}", count(total));
        }

        // Ignore the error: if standard error is closed, there is no way to report it.
        let _ = writeln!(io::stderr(), "{line} ({}/s)", rate(done, elapsed));
    }

    /// Sets the number of bytes read or parts completed.
    pub fn read_so_far(&self, done: u64) {
        if self.unit == BarUnit::Input {
            self.bar.set_position(done);
        }
    }

    /// Hides the bar while `work` runs, for example to print a line.
    pub fn hidden<T>(&self, work: impl FnOnce() -> T) -> T {
        self.bar.suspend(work)
    }

    /// Removes the display. Returns the elapsed time.
    pub fn finish(&self) -> Duration {
        self.bar.finish_and_clear();
        self.bar.elapsed()
    }
}
