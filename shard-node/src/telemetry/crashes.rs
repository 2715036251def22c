//! Counts the recent crashes of a process, which a supervisor can restart before any status shows it as down.
//!
//! A node keeps its own in the file `crashes` of its data directory. Only the status uses them, so the node does not
//! sync that file, and starts without it.

use std::path::Path;

const FILE: &str = "crashes";
/// A crash counts for 30 minutes, as in the alert `FulcrumProcessRestarts`.
const RECENT_MS: u64 = 30 * 60 * 1000;
const KEPT_MAX: usize = 100;

/// The wall-clock times of the starts that followed a crash, in milliseconds, oldest first.
#[derive(Clone, Default)]
pub(crate) struct Crashes(Vec<u64>);

impl Crashes {
    /// Reads the crashes of this node, and adds one unless its last shutdown was clean.
    pub(crate) fn at_start(data_dir: &Path, was_clean: bool, wall_ms: u64) -> Self {
        let path = data_dir.join(FILE);
        let stored = std::fs::read_to_string(&path).unwrap_or_default();
        let mut crashes = Self(stored.lines().filter_map(|line| line.parse().ok()).collect());
        if was_clean {
            return crashes;
        }

        crashes.add(wall_ms);
        let lines: Vec<String> = crashes.0.iter().map(u64::to_string).collect();
        if let Err(error) = std::fs::write(&path, lines.join("\n")) {
            tracing::warn!(%error, "cannot record the last crash; after the next one, the status will omit it");
        }
        crashes
    }

    pub(crate) fn add(&mut self, wall_ms: u64) {
        self.0.push(wall_ms);
        self.0.drain(..self.0.len().saturating_sub(KEPT_MAX));
    }

    /// The number of recent crashes. One that a wrong clock has dated far ahead does not count.
    pub(crate) fn recent(&self, wall_ms: u64) -> u32 {
        self.0.iter().filter(|at_ms| at_ms.abs_diff(wall_ms) < RECENT_MS).count() as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unclean_starts_count_and_only_for_30_minutes() {
        let directory = tempfile::tempdir().unwrap();
        let start = |was_clean, wall_ms| Crashes::at_start(directory.path(), was_clean, wall_ms).recent(wall_ms);
        std::fs::write(directory.path().join(FILE), "damaged").unwrap();
        assert_eq!([start(true, 0), start(false, 1), start(false, 2), start(true, 3)], [0, 1, 2, 2]);
        assert_eq!(start(false, 100 * RECENT_MS), 1);
        assert_eq!(start(true, RECENT_MS + 1), 1);
    }
}
