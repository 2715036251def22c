//! Progress display for long operations: a bar on a terminal, otherwise a plain line every few seconds.

use crate::render::{count, rate};
use fulcrum_api::clock::{Clock, SystemClock};
use fulcrum_types::Mono;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use std::io::{self, IsTerminal, Write};
use std::sync::Mutex;
use std::time::Duration;

/// Interval between the progress lines that are printed instead of a bar when standard error is not a terminal.
const LINE_EVERY: Duration = Duration::from_secs(5);

/// A progress display on standard error.
pub struct ProgressDisplay {
    label: String,
    bar: Option<ProgressBar>,
    /// True if the bar counts bytes or parts instead of records. The number of records is then shown next to the bar.
    beside: bool,
    began: Mono,
    state: Mutex<ProgressState>,
}

struct ProgressState {
    done: u64,
    total: Option<u64>,
    last_line: Mono,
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
        let now = SystemClock.now().mono;
        let bar = io::stderr().is_terminal().then(|| bar(label, template, length));
        let total = length.filter(|_| !beside);
        ProgressDisplay {
            label: label.to_owned(),
            bar,
            beside,
            began: now,
            state: Mutex::new(ProgressState { done: 0, total, last_line: now }),
        }
    }

    /// Increases the count of completed items by `items`.
    pub fn add(&self, items: u64) {
        let mut state = self.state.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        state.done += items;
        match &self.bar {
            Some(bar) if self.beside => return bar.set_message(format!("{} records", count(state.done))),
            Some(bar) => return bar.set_position(state.done),
            None => {}
        }
        let now = SystemClock.now().mono;
        if now.since(state.last_line) >= LINE_EVERY {
            state.last_line = now;
            let of = state.total.map_or(String::new(), |total| format!(" of {}", count(total)));
            let speed = rate(state.done, now.since(self.began));
            // Ignore the error: if standard error is closed, there is no way to report it.
            let _ = writeln!(io::stderr(), "{}: {}{of} ({speed}/s)", self.label, count(state.done));
        }
    }

    /// Sets the number of bytes read or parts completed.
    pub fn read_so_far(&self, done: u64) {
        if let Some(bar) = self.bar.as_ref().filter(|_| self.beside) {
            bar.set_position(done);
        }
    }

    /// Hides the bar while `work` runs, for example to print a line.
    pub fn hidden<T>(&self, work: impl FnOnce() -> T) -> T {
        match &self.bar {
            Some(bar) => bar.suspend(work),
            None => work(),
        }
    }

    /// Removes the display. Returns the elapsed time.
    pub fn finish(self) -> Duration {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
        SystemClock.now().mono.since(self.began)
    }
}

fn bar(label: &str, template: &str, length: Option<u64>) -> ProgressBar {
    let bar = length.map_or_else(ProgressBar::no_length, ProgressBar::new);
    bar.set_draw_target(ProgressDrawTarget::stderr_with_hz(10));
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style.progress_chars("━╸─"));
    }
    bar.set_prefix(label.to_owned());
    bar
}
