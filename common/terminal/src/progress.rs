//! Progress display for long operations: a bar on a terminal, otherwise a plain line every few seconds.

use crate::{count, rate};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use std::io::{self, Write};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// Interval between the progress lines that are printed instead of a bar when standard error is not a terminal.
const LINE_EVERY: Duration = Duration::from_secs(5);

/// A progress display on standard error.
pub struct ProgressDisplay {
    /// Hidden if standard error is not a terminal.
    bar: ProgressBar,
    /// True if the bar counts bytes or parts instead of records. The number of records is then shown next to the bar.
    beside: bool,
    state: Mutex<ProgressState>,
}

#[derive(Default)]
struct ProgressState {
    done: u64,
    /// The elapsed time at which the last line was printed.
    last_line: Duration,
}

impl ProgressDisplay {
    /// Starts a display that counts items. `total` is their number, if it is known.
    #[must_use]
    pub fn start(label: &str, total: Option<u64>) -> Self {
        let template = match total {
            Some(_) => "{prefix} {bar:40.cyan/dim} {human_pos}/{human_len} {per_sec} {eta}",
            None => "{prefix} {spinner} {human_pos} {per_sec}",
        };
        Self::with(label, template, total, false)
    }

    /// Starts a display whose bar counts parts, such as shard groups. The number of parts is known, but the number of
    /// records in them is not.
    #[must_use]
    pub fn of_parts(label: &str, parts: u64) -> Self {
        let template = "{prefix} {bar:40.cyan/dim} {human_pos}/{human_len} {msg} {eta}";
        Self::with(label, template, Some(parts), true)
    }

    /// Starts a display for reading a file. `bytes` is its size, if it is known.
    #[must_use]
    pub fn of_file(label: &str, bytes: Option<u64>) -> Self {
        match bytes {
            Some(_) => Self::with(label, "{prefix} {bar:40.cyan/dim} {bytes}/{total_bytes} {msg} {eta}", bytes, true),
            None => Self::start(label, None),
        }
    }

    fn with(label: &str, template: &str, length: Option<u64>, beside: bool) -> Self {
        let bar = ProgressBar::with_draw_target(length, ProgressDrawTarget::stderr_with_hz(10));
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style.progress_chars("━╸─"));
        }
        bar.set_prefix(label.to_owned());
        ProgressDisplay { bar, beside, state: Mutex::default() }
    }

    /// Increases the count of completed items by `items`.
    pub fn add(&self, items: u64) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        state.done += items;
        if self.beside {
            self.bar.set_message(format!("{} records", count(state.done)));
        } else {
            self.bar.set_position(state.done);
        }
        let elapsed = self.bar.elapsed();
        if elapsed >= state.last_line + LINE_EVERY && self.bar.is_hidden() {
            state.last_line = elapsed;
            let total = self.bar.length().filter(|_| !self.beside);
            let of = total.map_or(String::new(), |total| format!(" of {}", count(total)));
            let speed = rate(state.done, elapsed);
            // Ignore the error: if standard error is closed, there is no way to report it.
            let _ = writeln!(io::stderr(), "{}: {}{of} ({speed}/s)", self.bar.prefix(), count(state.done));
        }
    }

    /// Sets the number of bytes read or parts completed.
    pub fn read_so_far(&self, done: u64) {
        if self.beside {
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
