//! Monitors the disk. A node must not renew its primary leases while an fsync hangs.
//!
//! [`DiskWatch`] times every batch that goes to the storage writer. After the disk has been idle for 1 s, `DiskWatch`
//! probes it by writing and syncing a small file in the data directory. The probe detects a silent disk failure before
//! the next write.
//!
//! It also measures the free space, and deletes the files that a salvage has set aside once no group needs them.

use fulcrum_api::platform;
use fulcrum_os::Clock;
use fulcrum_os::entropy::random_u64;
use fulcrum_os::machine::boot_id;
use fulcrum_storage::{Backend, BatchDone, DiskSpace, Store, disks, set_aside_folder};
use fulcrum_types::Mono;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

/// Idle time after which the disk is probed.
const PROBE_AFTER: Duration = Duration::from_secs(1);
/// Interval between measurements of the free space.
const MEASURE_EVERY: Duration = Duration::from_secs(5);
const PROBE_FILE: &str = "probe";
/// Number of fsyncs that [`DiskWatch::recent_fsyncs`] evaluates.
const FSYNCS_KEPT: usize = 128;

/// Device numbers are unique only within one running kernel. Without its id, no other process counts as sharing a disk.
static BOOT_ID: LazyLock<String> = LazyLock::new(|| boot_id().unwrap_or_else(|_| random_u64().to_string()));

#[derive(Default)]
struct SpaceReading {
    /// The last measured disk space. `None` before the first measurement, and after a failed one.
    latest: Option<DiskSpace>,
    /// See [`DiskWatch::disk_id`].
    disk_id: Option<String>,
    /// Whether files of a damaged store take up space.
    has_set_aside_files: bool,
    /// Whether the next measurement deletes those files first.
    are_set_aside_files_released: bool,
    is_measuring: bool,
    next_measurement: Mono,
}

#[derive(Default)]
struct DiskActivity {
    /// Start time of the write in flight.
    write_began: Option<Mono>,
    /// Start time of the probe in flight.
    probe_began: Option<Mono>,
    /// When the last write or probe ended.
    idle_since: Mono,
    /// The end and the duration of the last batches with an fsync, newest first.
    fsyncs: VecDeque<(Mono, Duration)>,
}

/// Measures how long disk writes take. The event loop and the storage writer share it.
pub(crate) struct DiskWatch {
    clock: Arc<dyn Clock>,
    /// A write or probe that takes longer makes the disk unhealthy.
    overdue: Duration,
    probe_file: PathBuf,
    data_dir: PathBuf,
    space: Mutex<SpaceReading>,
    activity: Mutex<DiskActivity>,
    probe_failed: AtomicBool,
    /// Number of probes so far. Each probe writes its number, so that the content changes.
    probes: AtomicU64,
}

impl DiskWatch {
    pub(crate) fn new(clock: Arc<dyn Clock>, data_dir: &Path, overdue: Duration) -> Arc<Self> {
        let activity = DiskActivity { idle_since: clock.now().mono, ..DiskActivity::default() };
        Arc::new(Self {
            clock,
            overdue,
            probe_file: data_dir.join(PROBE_FILE),
            data_dir: data_dir.to_owned(),
            space: Mutex::default(),
            activity: Mutex::new(activity),
            probe_failed: AtomicBool::new(false),
            probes: AtomicU64::new(0),
        })
    }

    /// Records that a batch goes to the storage writer.
    fn write_begins(&self) {
        self.activity.lock().write_began = Some(self.clock.now().mono);
    }

    /// Restarts the timer of a batch that waits for merges. The disk works, and a failover would not help, because the
    /// other replicas receive the same writes.
    pub(crate) fn write_is_throttled(&self) {
        if let Some(began) = &mut self.activity.lock().write_began {
            *began = self.clock.now().mono;
        }
    }

    /// Records that the storage writer completed a batch.
    pub(crate) fn write_ended(&self) {
        let mut activity = self.activity.lock();
        activity.write_began = None;
        activity.idle_since = self.clock.now().mono;
    }

    fn record_fsync(&self, took: Duration) {
        let fsyncs = &mut self.activity.lock().fsyncs;
        fsyncs.truncate(FSYNCS_KEPT - 1);
        fsyncs.push_front((self.clock.now().mono, took));
    }

    /// Returns the median duration of the last batches with an fsync, and the share of the time that they took.
    pub(crate) fn recent_fsyncs(&self) -> Option<(Duration, f64)> {
        let fsyncs = self.activity.lock().fsyncs.clone();
        let span = fsyncs.front()?.0.since(fsyncs.back()?.0);
        let mut times: Vec<_> = fsyncs.iter().map(|(_, took)| *took).collect();

        // The span begins at the end of the oldest batch.
        let busy: Duration = times.iter().rev().skip(1).sum();
        let utilization = if span.is_zero() { 0.0 } else { busy.div_duration_f64(span) };
        times.sort_unstable();
        Some((times[times.len() / 2], utilization))
    }

    /// Whether no write or probe is overdue and the last probe succeeded.
    pub(crate) fn is_healthy(&self, now: Mono) -> bool {
        let activity = self.activity.lock();
        let overdue = |since: Option<Mono>| since.is_some_and(|since| now.since(since) > self.overdue);
        !overdue(activity.write_began) && !overdue(activity.probe_began) && !self.probe_failed.load(Ordering::Relaxed)
    }

    /// Probes the disk if it was idle. Call it regularly, within a tokio runtime.
    pub(crate) fn probe_if_idle(self: &Arc<Self>, now: Mono) {
        let mut activity = self.activity.lock();
        let is_busy = activity.probe_began.is_some() || activity.write_began.is_some();
        if is_busy || now.since(activity.idle_since) < PROBE_AFTER {
            return;
        }
        activity.probe_began = Some(now);
        drop(activity);

        let watch = self.clone();
        platform::current().spawn_blocking(Box::new(move || watch.run_probe()));
    }

    /// Space as last measured, normally at most 5 s ago.
    pub(crate) fn space(&self) -> Option<DiskSpace> {
        self.space.lock().latest
    }

    /// Returns a name that is equal for all nodes on this file system. `None` without a measurement of its space.
    pub(crate) fn disk_id(&self) -> Option<String> {
        self.space.lock().disk_id.clone()
    }

    /// Folders with quotas share a device, so the size is a part of the id.
    fn identify_disk(&self, space: &DiskSpace) -> Option<String> {
        let device = std::fs::metadata(&self.data_dir).ok()?.dev();
        Some(format!("{}:{device}:{}", *BOOT_ID, space.size))
    }

    /// Whether the last measurement has found files that a salvage has set aside.
    pub(crate) fn has_set_aside_files(&self) -> bool {
        self.space.lock().has_set_aside_files
    }

    /// Deletes those files at once, because the rebuilds may need their space.
    pub(crate) fn release_set_aside_files(&self) {
        let mut space = self.space.lock();
        if !space.are_set_aside_files_released {
            space.are_set_aside_files_released = true;
            space.next_measurement = Mono::default();
        }
    }

    /// Measures the free space every 5 s. The measurement runs on a blocking thread, so that a hanging file system
    /// cannot block the event loop. Call this method within a tokio runtime.
    pub(crate) fn measure_space(self: &Arc<Self>, now: Mono) {
        let mut space = self.space.lock();
        if space.is_measuring || now < space.next_measurement {
            return;
        }
        space.is_measuring = true;
        space.next_measurement = now + MEASURE_EVERY;
        let must_delete = space.has_set_aside_files && space.are_set_aside_files_released;
        drop(space);

        let watch = self.clone();
        platform::current().spawn_blocking(Box::new(move || {
            let folder = set_aside_folder(&watch.data_dir);
            if must_delete {
                delete_set_aside_files(&folder);
            }
            let has_set_aside_files = folder.exists();

            let latest = disks::current().space(&watch.data_dir);
            if let Err(error) = &latest {
                tracing::warn!(path = %watch.data_dir.display(), %error, "cannot measure the free disk space");
            }
            let disk_id = latest.as_ref().ok().and_then(|space| watch.identify_disk(space));

            let mut space = watch.space.lock();
            space.disk_id = disk_id;
            space.latest = latest.ok();
            space.has_set_aside_files = has_set_aside_files;
            space.is_measuring = false;
        }));
    }

    fn run_probe(&self) {
        let number = self.probes.fetch_add(1, Ordering::Relaxed);
        let result = match disks::current().probe(&self.probe_file, &number.to_be_bytes()) {
            // The first probe needs a block. A disk that refuses it has answered, and the node must serve reads.
            Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => Ok(()),
            other => other,
        };
        if let Err(error) = &result {
            let file = self.probe_file.display();
            tracing::error!(%file, %error, "the disk probe failed; not renewing leases until a probe succeeds");
        }

        self.probe_failed.store(result.is_err(), Ordering::Relaxed);
        let mut activity = self.activity.lock();
        activity.probe_began = None;
        activity.idle_since = self.clock.now().mono;
    }
}

fn delete_set_aside_files(folder: &Path) {
    let path = folder.display();
    match std::fs::remove_dir_all(folder) {
        Ok(()) => tracing::info!(%path, "deleted the damaged files: all groups of this node serve without them"),
        Err(error) => tracing::warn!(%path, %error, "cannot delete the damaged files, which no group needs; retrying"),
    }
}

/// Returns a store whose writes `watch` times.
pub(crate) fn watched_store(backend: Box<dyn Backend>, watch: Arc<DiskWatch>) -> Store {
    Store::new(backend).on_submit(move || watch.write_begins())
}

/// Returns the callback that the storage writer calls after each batch.
pub(crate) fn notifier(
    watch: Arc<DiskWatch>,
    notify: impl Fn(BatchDone) + Send + Sync + 'static,
) -> fulcrum_storage::Notifier {
    Arc::new(move |done| {
        watch.write_ended();
        if let Some(sync) = done.sync {
            watch.record_fsync(done.write + sync);
        }
        notify(done);
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_os::ManualClock;
    use fulcrum_storage::MemoryDisk;
    use fulcrum_types::Now;

    fn watch(clock: &Arc<ManualClock>, directory: &Path) -> Arc<DiskWatch> {
        DiskWatch::new(clock.clone(), directory, Duration::from_millis(500))
    }

    fn clock() -> Arc<ManualClock> {
        Arc::new(ManualClock::new(Now { mono: Mono(1), wall_ms: 0 }))
    }

    #[test]
    fn a_write_that_hangs_makes_the_disk_unhealthy_until_it_returns() {
        let clock = clock();
        let directory = tempfile::tempdir().unwrap();
        let watch = watch(&clock, directory.path());
        let disk = MemoryDisk::new();
        let report = notifier(watch.clone(), |_| {});
        let (backend, _) = disk.open(report.clone());
        let mut store = watched_store(Box::new(backend), watch.clone());
        store.checkpoint();
        clock.advance(Duration::from_millis(400));
        watch.write_is_throttled();
        clock.advance(Duration::from_millis(400));
        assert!(watch.is_healthy(clock.now().mono));
        clock.advance(Duration::from_millis(200));
        assert!(!watch.is_healthy(clock.now().mono));
        report(disk.complete().unwrap());
        assert!(watch.is_healthy(clock.now().mono));
    }

    #[tokio::test]
    async fn free_space_is_measured() {
        let clock = clock();
        let directory = tempfile::tempdir().unwrap();
        let watch = watch(&clock, directory.path());
        assert_eq!(watch.space(), None);
        watch.measure_space(clock.now().mono);
        while watch.space().is_none() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let space = watch.space().unwrap();
        assert!(space.free <= space.size && space.size > 0, "{space:?}");
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_full_disk_is_healthy() {
        let clock = clock();
        let directory = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/dev/full", directory.path().join(PROBE_FILE)).unwrap();
        let watch = watch(&clock, directory.path());
        watch.run_probe();
        assert!(watch.is_healthy(clock.now().mono));
    }

    #[tokio::test]
    async fn an_idle_disk_is_probed() {
        let clock = clock();
        let directory = tempfile::tempdir().unwrap();
        let watch = watch(&clock, directory.path());
        watch.probe_if_idle(clock.now().mono);
        assert_eq!(watch.probes.load(Ordering::Relaxed), 0);
        clock.advance(Duration::from_secs(2));
        watch.run_probe();
        assert!(directory.path().join(PROBE_FILE).exists() && watch.is_healthy(clock.now().mono));
        // Delete the directory, so that the next probe fails and the disk counts as unhealthy.
        drop(directory);
        watch.run_probe();
        assert!(!watch.is_healthy(clock.now().mono));
    }
}
