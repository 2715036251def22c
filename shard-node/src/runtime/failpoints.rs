//! Faults that a node injects into itself, for tests: fsyncs that are slow, hang or fail, and wall clocks that jump.
//!
//! Failpoints are off unless the setting `failpoints` names a file. If it does, the node logs a warning, because such a
//! node must not hold important data. The node reads the file every 10 ms. A fault lasts as long as its line is in the
//! file:
//!
//! | line | fault |
//! | --- | --- |
//! | `sync delay N` | each fsync takes N milliseconds longer |
//! | `sync stall` | an fsync does not return until the line is removed |
//! | `sync error` | an fsync fails, which stops the node |
//! | `clock N` | the wall clock is off by N seconds; N may be negative |
//! | `scrub` | replicas are compared every 3 s instead of daily; only a start of the node reads this line |
//!
//! The node writes the active faults to a file with the same name and the extension `.seen`. `set sync stall` means
//! that the fault is active. `met sync stall` means that it has affected an fsync.
//!
//! Fsync faults are injected into the storage writer's completion callback, after the real fsync. As with a real fault,
//! the data may be on disk although the fsync reported a failure.

use fulcrum_api::task;
use fulcrum_node::NodeSettings;
use fulcrum_os::Clock;
use fulcrum_storage::{BatchDone, Notifier, StorageError};
use fulcrum_types::Now;
use parking_lot::{Condvar, Mutex};
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

const READ_EVERY: Duration = Duration::from_millis(10);
const SCRUB_EVERY: Duration = Duration::from_secs(3);

/// The fault to inject into fsyncs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum SyncFault {
    #[default]
    Passes,
    Stalls,
    Fails,
}

/// The faults that the file lists.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct FailpointConfig {
    sync: SyncFault,
    sync_delay_ms: u64,
    clock_seconds: i64,
    scrubs_often: bool,
}

#[derive(Default)]
struct FailpointState {
    config: FailpointConfig,
    /// The fault has affected an fsync.
    triggered: bool,
}

/// The faults of one node.
#[derive(Default)]
pub(crate) struct Failpoints {
    file: PathBuf,
    state: Mutex<FailpointState>,
    /// Wakes a stalled fsync when the faults change.
    changed: Condvar,
    /// A copy of the offset in `state`, so that reading the clock needs no lock.
    clock_seconds: AtomicI64,
    /// Number of invalid lines at the last read of the file. The node logs an error when this number changes.
    invalid_lines: AtomicU64,
}

/// Handle of the task that polls the failpoint file. Dropping it ends the fsync faults, but does not reset the wall
/// clock offset.
pub(crate) struct FailpointWatcher {
    failpoints: Arc<Failpoints>,
    _task: AbortOnDropHandle<()>,
}

impl Failpoints {
    /// Starts to read the file that the setting names. Call it within a tokio runtime.
    pub(crate) fn start(setting: Option<&Path>) -> Option<(Arc<Self>, FailpointWatcher)> {
        let file = setting?.to_owned();
        tracing::warn!(
            file = %file.display(),
            "failpoints are enabled: this node injects the faults listed in the file; never use it with \
             production data"
        );

        let failpoints = Arc::new(Self { file, ..Self::default() });
        // The `.seen` file must exist even if no fault is active.
        failpoints.activate(failpoints.load());

        let reader = failpoints.clone();
        let task = task::spawn(async move {
            loop {
                tokio::time::sleep(READ_EVERY).await;
                reader.reload();
            }
        });
        let watcher = FailpointWatcher { failpoints: failpoints.clone(), _task: AbortOnDropHandle::new(task) };
        Some((failpoints, watcher))
    }

    fn reload(&self) {
        let config = self.load();
        if self.state.lock().config != config {
            self.activate(config);
        }
    }

    /// Reads the faults from the file. A missing or unreadable file lists none.
    fn load(&self) -> FailpointConfig {
        let text = std::fs::read_to_string(&self.file).unwrap_or_default();
        let (config, invalid_lines) = parse(&text);
        let invalid_before = self.invalid_lines.swap(invalid_lines, Ordering::Relaxed);
        if invalid_before != invalid_lines && invalid_lines > 0 {
            tracing::error!(
                file = %self.file.display(),
                lines = invalid_lines,
                "ignored invalid lines in the failpoint file; use `sync delay MS`, `sync stall`, `sync error`, \
                 `clock SECONDS` or `scrub`"
            );
        }
        config
    }

    fn activate(&self, config: FailpointConfig) {
        let mut state = self.state.lock();
        if state.config != config {
            let FailpointConfig { sync, sync_delay_ms, clock_seconds, .. } = config;
            let sync_stalls = sync == SyncFault::Stalls;
            let sync_fails = sync == SyncFault::Fails;
            tracing::warn!(sync_stalls, sync_fails, sync_delay_ms, clock_seconds, "active failpoints changed");
        }

        *state = FailpointState { config, triggered: false };
        self.clock_seconds.store(config.clock_seconds, Ordering::Relaxed);
        self.write_seen_file(&state);
        self.changed.notify_all();
    }

    /// Writes the active faults to the `.seen` file.
    fn write_seen_file(&self, state: &FailpointState) {
        let mut text = String::new();
        let sync = match state.config.sync {
            SyncFault::Passes => None,
            SyncFault::Stalls => Some("sync stall"),
            SyncFault::Fails => Some("sync error"),
        };
        if let Some(sync) = sync {
            let _ = writeln!(text, "set {sync}");
            if state.triggered {
                let _ = writeln!(text, "met {sync}");
            }
        }
        if state.config.sync_delay_ms != 0 {
            let _ = writeln!(text, "set sync delay {}", state.config.sync_delay_ms);
        }
        if state.config.clock_seconds != 0 {
            let _ = writeln!(text, "set clock {}", state.config.clock_seconds);
        }

        // The rename keeps a test from reading half of the list.
        let seen = self.file.with_extension("seen");
        let draft = self.file.with_extension("seen-new");
        let written = std::fs::write(&draft, text).and_then(|()| std::fs::rename(&draft, &seen));
        if let Err(error) = written {
            tracing::error!(file = %seen.display(), %error, "cannot write the list of active failpoints");
        }
    }

    /// Wraps the callback of the storage writer, to delay or fail its fsyncs. The wrapper runs on the writer's thread.
    pub(crate) fn wrap_notifier(self: &Arc<Self>, notify: Notifier) -> Notifier {
        let failpoints = self.clone();
        Arc::new(move |done: BatchDone| notify(failpoints.inject(done)))
    }

    /// Applies the fsync fault to a batch that was synced successfully. Blocks during a delay or a stall.
    fn inject(&self, mut done: BatchDone) -> BatchDone {
        if done.sync.is_none() || done.result.is_err() {
            return done;
        }

        let mut state = self.state.lock();
        if state.config.sync != SyncFault::Passes && !state.triggered {
            state.triggered = true;
            self.write_seen_file(&state);
        }

        let delay = Duration::from_millis(state.config.sync_delay_ms);
        if !delay.is_zero() && self.changed.wait_for(&mut state, delay).timed_out() {
            done.sync = done.sync.map(|sync| sync + delay);
        }
        while state.config.sync == SyncFault::Stalls {
            self.changed.wait(&mut state);
        }
        if state.config.sync == SyncFault::Fails {
            done.result = Err(StorageError::WriteFailed {
                path: self.file.display().to_string(),
                reason: "fsync error injected by a failpoint".to_owned(),
            });
        }
        done
    }

    /// Shortens the intervals of the scrubs if the file asks for that. No test can wait 10 minutes for the first pass.
    pub(crate) fn hasten_scrubs(&self, settings: &mut NodeSettings) {
        if self.state.lock().config.scrubs_often {
            settings.scrub.every = SCRUB_EVERY;
            settings.scrub.timeout = SCRUB_EVERY;
            settings.leaderless.scrub_every = SCRUB_EVERY;
        }
    }

    /// Wraps the node's clock, to shift its wall time.
    pub(crate) fn wrap_clock(self: &Arc<Self>, clock: Arc<dyn Clock>) -> Arc<dyn Clock> {
        Arc::new(JumpingClock { clock, failpoints: self.clone() })
    }
}

impl Drop for FailpointWatcher {
    fn drop(&mut self) {
        // An fsync that hangs must not keep a node from stopping.
        self.failpoints.state.lock().config = FailpointConfig::default();
        self.failpoints.changed.notify_all();
    }
}

/// Returns the faults, and the number of invalid lines.
fn parse(text: &str) -> (FailpointConfig, u64) {
    let mut config = FailpointConfig::default();
    let mut invalid_lines = 0;
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
        match (line, line.strip_prefix("sync delay ").map(str::parse), line.strip_prefix("clock ").map(str::parse)) {
            ("sync stall", ..) => config.sync = SyncFault::Stalls,
            ("sync error", ..) => config.sync = SyncFault::Fails,
            ("scrub", ..) => config.scrubs_often = true,
            (_, Some(Ok(milliseconds)), _) => config.sync_delay_ms = milliseconds,
            (.., Some(Ok(seconds))) => config.clock_seconds = seconds,
            _ => invalid_lines += 1,
        }
    }
    (config, invalid_lines)
}

/// A clock with a wall time offset.
struct JumpingClock {
    clock: Arc<dyn Clock>,
    failpoints: Arc<Failpoints>,
}

impl Clock for JumpingClock {
    fn now(&self) -> Now {
        let now = self.clock.now();
        let offset_ms = self.failpoints.clock_seconds.load(Ordering::Relaxed).saturating_mul(1_000);
        Now { wall_ms: now.wall_ms.saturating_add_signed(offset_ms), ..now }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_os::ManualClock;
    use fulcrum_storage::BatchId;
    use fulcrum_types::Mono;
    use std::sync::mpsc::channel;
    use tempfile::TempDir;

    fn made() -> (TempDir, PathBuf, Arc<Failpoints>, FailpointWatcher) {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("node-1");
        let (failpoints, watcher) = Failpoints::start(Some(&file)).unwrap();
        (folder, file, failpoints, watcher)
    }

    fn done() -> BatchDone {
        BatchDone { id: BatchId(1), result: Ok(()), write: Duration::ZERO, sync: Some(Duration::ZERO) }
    }

    fn seen(file: &Path) -> String {
        std::fs::read_to_string(file.with_extension("seen")).unwrap()
    }

    /// Writes the failpoint file and reloads it immediately.
    fn set(failpoints: &Failpoints, lines: &str) {
        std::fs::write(&failpoints.file, lines).unwrap();
        failpoints.reload();
    }

    #[tokio::test]
    async fn failpoints_are_off_by_default() {
        assert!(Failpoints::start(None).is_none());
    }

    #[tokio::test]
    async fn sync_stall_blocks_an_fsync_until_the_line_is_removed() {
        let (_folder, file, failpoints, _watcher) = made();
        assert_eq!(seen(&file), "");
        set(&failpoints, "sync stall\n");
        assert_eq!(seen(&file), "set sync stall\n");
        let (notify_done, completed) = channel();
        let notify = failpoints.wrap_notifier(Arc::new(move |done| notify_done.send(done).unwrap()));
        let writer = std::thread::spawn(move || notify(done()));
        while !seen(&file).contains("met sync stall") {
            std::thread::yield_now();
        }
        assert!(completed.try_recv().is_err(), "the fsync returned during the stall");
        set(&failpoints, "");
        assert_eq!(completed.recv().unwrap().result, Ok(()));
        writer.join().unwrap();
        assert_eq!(seen(&file), "");
    }

    #[tokio::test]
    async fn sync_delay_slows_an_fsync_and_counts_in_its_duration() {
        let (_folder, file, failpoints, _watcher) = made();
        set(&failpoints, "sync delay 20");
        assert_eq!(seen(&file), "set sync delay 20\n");

        let begun = tokio::time::Instant::now();
        assert_eq!(failpoints.inject(done()).sync, Some(Duration::from_millis(20)));
        assert!(begun.elapsed() >= Duration::from_millis(20));
    }

    #[tokio::test]
    async fn a_stopping_node_does_not_wait_for_a_stalled_fsync() {
        let (_folder, file, failpoints, watcher) = made();
        set(&failpoints, "sync stall");
        let notify = failpoints.wrap_notifier(Arc::new(|_| {}));
        let writer = std::thread::spawn(move || notify(done()));
        while !seen(&file).contains("met") {
            std::thread::yield_now();
        }
        drop(watcher);
        writer.join().unwrap();
    }

    #[tokio::test]
    async fn sync_error_fails_only_batches_with_an_fsync() {
        let (_folder, file, failpoints, _watcher) = made();
        set(&failpoints, "sync error");
        let unsynced = BatchDone { sync: None, ..done() };
        assert_eq!(failpoints.inject(unsynced).result, Ok(()));
        assert!(!seen(&file).contains("met"));
        assert!(failpoints.inject(done()).result.is_err());
        assert!(seen(&file).contains("met sync error"));
    }

    #[tokio::test]
    async fn the_clock_failpoint_shifts_only_wall_time() {
        let (_folder, file, failpoints, _watcher) = made();
        let machine = Arc::new(ManualClock::new(Now { mono: Mono(7), wall_ms: 10_000_000 }));
        let clock = failpoints.wrap_clock(machine);
        set(&failpoints, "clock -3600\nunknown");
        assert_eq!(seen(&file), "set clock -3600\n");
        assert_eq!((clock.now().wall_ms, clock.now().mono), (6_400_000, Mono(7)));
        set(&failpoints, "clock 60");
        assert_eq!(clock.now().wall_ms, 10_060_000);
        assert_eq!(failpoints.invalid_lines.load(Ordering::Relaxed), 0);
    }
}
