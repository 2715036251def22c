//! Counts what a scan reads from the disk after a start, when no block is in memory.

use super::driver::{Driver, key};
use crate::os::os;
use crate::os::simulated::machine::{Machine, with_disk};
use crate::{Fetch, Reader, Space, group_range};
use fulcrum_types::{Direction, GroupId};
use std::time::Duration;

const GROUP: u64 = 1;
const KEYS: u32 = 1_000;
/// The runs have every key, every fifth, and every 25th. None of them is due for a merge.
const KEY_SPACINGS: [usize; 3] = [1, 5, 25];
const BLOCK_BYTES: u64 = 4096;

struct Cost {
    read_bytes: u64,
    reads: u64,
    attempts: u32,
    blocking_reads: u64,
}

/// Returns the driver of a closed store, in which one tree has three runs.
fn loaded() -> Driver {
    Machine::new(0).enter();
    let mut driver = Driver::new();
    driver.options.cache_bytes = 1 << 20;
    driver.options.checkpoint_bytes = 1 << 20;
    // Maintenance must not read during a scan.
    driver.options.idle_after = Duration::from_secs(1_000);

    for spacing in KEY_SPACINGS {
        driver.start().unwrap();
        for number in (0..KEYS).step_by(spacing) {
            driver.put(Space::State, key(GROUP, number), 100);
        }
        driver.close().unwrap();
    }
    driver.start().unwrap();
    assert_eq!(driver.store().counts().most_runs, KEY_SPACINGS.len() as u64);
    driver.close().unwrap();
    driver
}

/// Like [`measure_scan`], and checks that no attempt waits for the disk.
fn cold_scan(driver: &mut Driver, first: u32, rows: usize, direction: Direction) -> Cost {
    let cost = measure_scan(driver, first, rows, direction, 0);
    assert_eq!(cost.blocking_reads, 0);
    cost
}

/// Opens the store, and reads `rows` records from the key number `first` on, in attempts like a node. It announces
/// `expected` records.
fn measure_scan(driver: &mut Driver, first: u32, rows: usize, direction: Direction, expected: usize) -> Cost {
    driver.open().unwrap();
    scan_open_store(driver, first, rows, direction, expected)
}

fn scan_open_store(driver: &mut Driver, first: u32, rows: usize, direction: Direction, expected: usize) -> Cost {
    let range = group_range(GroupId(GROUP)).rest(direction, direction.before(&key(GROUP, first)));
    let store = driver.store();
    let scan = || {
        Fetch::announce(expected, usize::MAX);
        store.walk(Space::State, &range.start, &range.end, direction).take(rows).flatten().count()
    };

    let (bytes_before, reads_before) = with_disk(|disk| (disk.read_bytes, disk.reads));
    let mut fetch = Fetch::default();
    let mut attempts = 1;
    while fetch.attempt(scan) != Some(rows) {
        attempts += 1;
        assert!(attempts < 100, "the scan does not end");
        while fetch.is_pending() {
            os().sleep(Duration::from_millis(1));
        }
    }

    let (read_bytes, reads) = with_disk(|disk| (disk.read_bytes - bytes_before, disk.reads - reads_before));
    let blocking_reads = store.counts().blocking_reads;
    driver.kill();
    Cost { read_bytes, reads, attempts, blocking_reads }
}

#[test]
fn a_short_scan_reads_about_one_data_block_of_each_run() {
    let mut driver = loaded();
    for direction in [Direction::Forward, Direction::Reverse] {
        let firsts = Vec::from_iter((50..KEYS - 50).step_by(41));
        let total: u64 = firsts.iter().map(|first| cold_scan(&mut driver, *first, 10, direction).read_bytes).sum();
        let mean = total / firsts.len() as u64;

        // One more block covers the indexes, and another the scans that cross the end of a block.
        let limit = (KEY_SPACINGS.len() as u64 + 2) * BLOCK_BYTES;
        assert!(mean <= limit, "a scan in the direction {direction:?} reads {mean} bytes, and the limit is {limit}");
    }
}

#[test]
fn a_long_scan_reads_further_ahead_with_each_attempt() {
    let mut driver = loaded();
    for (first, direction) in [(0, Direction::Forward), (KEYS - 1, Direction::Reverse)] {
        let Cost { read_bytes, attempts, .. } = cold_scan(&mut driver, first, KEYS as usize, direction);
        assert!(read_bytes > 30 * BLOCK_BYTES && attempts <= 7, "{attempts} attempts read {read_bytes} bytes");
    }
}

#[test]
fn an_announced_scan_needs_one_further_attempt_and_reads_several_blocks_at_once() {
    let mut driver = loaded();
    for (first, direction) in [(0, Direction::Forward), (KEYS - 1, Direction::Reverse)] {
        let all = measure_scan(&mut driver, first, KEYS as usize, direction, KEYS as usize);
        assert_eq!((all.attempts, all.blocking_reads), (2, 0));
        assert!(all.reads < all.read_bytes / BLOCK_BYTES * 2 / 3, "{} reads of {} bytes", all.reads, all.read_bytes);

        let tenth = measure_scan(&mut driver, first, KEYS as usize / 10, direction, KEYS as usize / 10);
        assert_eq!(tenth.attempts, 2);
        assert!(tenth.read_bytes < all.read_bytes / 3, "{} of {} bytes", tenth.read_bytes, all.read_bytes);
    }
}

/// The event loop of this machine cannot read the page cache, as on macOS.
#[test]
fn the_blocks_of_a_long_scan_enter_a_full_cache() {
    let mut driver = loaded();
    driver.start().unwrap();
    for number in KEYS..3 * KEYS {
        driver.put(Space::State, key(GROUP, number), 1_000);
    }
    driver.close().unwrap();

    driver.open().unwrap();
    for number in KEYS + 300..3 * KEYS {
        assert!(driver.store().get(Space::State, &key(GROUP, number)).unwrap().is_some());
    }
    let blocking_reads = driver.store().counts().blocking_reads;
    let cost = scan_open_store(&mut driver, KEYS, 250, Direction::Forward, 250);
    assert_eq!((cost.attempts, cost.blocking_reads), (2, blocking_reads));
}

#[test]
fn a_scan_that_exceeds_the_cache_takes_few_attempts() {
    let mut driver = loaded();
    for cache_bytes in [BLOCK_BYTES, 4 * BLOCK_BYTES, 16 * BLOCK_BYTES] {
        driver.options.cache_bytes = cache_bytes;
        let attempts = measure_scan(&mut driver, 0, KEYS as usize, Direction::Forward, 0).attempts;
        assert!(attempts <= 12, "{attempts} attempts with a cache of {cache_bytes} bytes");
    }
}
