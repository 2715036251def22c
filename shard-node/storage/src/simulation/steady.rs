//! Scenarios with steady writes and no faults. Background work must keep its bounds in a store that is never idle.
//!
//! One group is never written again, so only the scrub reads it. One loses its large values, and then gets a trickle of
//! small writes. The others are written at a steady rate, or as fast as the store allows.

use super::driver::{DEFERRED_STEP_GROUP, Driver, IDLE_AFTER, JOURNALED_STEP_GROUP, files_in, key, table_bytes};
use super::model::Change;
use crate::os::simulated::machine::Machine;
use crate::os::{os, scaled};
use crate::{Durability, Space};
use fulcrum_types::KeyRange;
use std::time::Duration;

// The groups are odd, so their writes pass through the journal and its backpressure.
const COLD_GROUP: u64 = 1;
const SHRINKING_GROUP: u64 = 99;
const HOT_GROUPS: [u64; 3] = [3, 5, 7];

const CHECKPOINT_BYTES: u64 = 8 * 1024;
const DELETED_VALUES: u32 = 150;
const IDLE_PERIODS: u32 = 21;
/// The deleted values take 65 merge steps, and a flood leaves only some of its steps to them. On the slowest disk, the
/// writes may thus have to go on for this long.
const IDLE_PERIODS_MAX: u32 = 60;
/// The documented rate of the scrub, per `idle_after`.
const SCRUB_BYTES: u64 = 40 * 1024 * 1024;
/// The pause between two passes of the scrub, and some slack.
const SCRUB_PAUSE_IDLE_PERIODS: f64 = 8.0;

/// The live data stays small, so any garbage shows.
pub(super) fn run_overwrites(driver: &mut Driver) {
    let pause = if os().random_u64().is_multiple_of(2) { Duration::ZERO } else { IDLE_AFTER / 8 };
    run(driver, 4, pause);
}

/// The writes are faster than the merges.
pub(super) fn run_flood(driver: &mut Driver) {
    let keys = driver.random.choice([100, 10_000]).unwrap();
    run(driver, keys, Duration::ZERO);
}

fn run(driver: &mut Driver, keys: u32, pause: Duration) {
    driver.options.checkpoint_bytes = CHECKPOINT_BYTES;
    driver.start().unwrap();
    load_and_delete(driver);
    driver.silence_max = Some(IDLE_AFTER / 4);

    let groups = driver.random.u32(1..=3) as usize;
    let mut peak_bytes = 0;
    let mut was_small = false;
    for period in 0..IDLE_PERIODS_MAX {
        let end = os().now() + IDLE_AFTER;
        while os().now() < end {
            write(driver, &HOT_GROUPS[..groups], keys);
            driver.idle(pause).unwrap();
        }

        peak_bytes = peak_bytes.max(files_in("tables").iter().map(|file| file.lock().bytes.len()).sum());
        check_scrub(peak_bytes, driver.store().counts().scrub_age);
        // The size rises and falls with the merges.
        if period >= IDLE_PERIODS * 2 / 3 {
            was_small |= table_bytes() <= 3 * driver.model.live_bytes() + 8 * CHECKPOINT_BYTES;
        }
        if was_small && period + 1 >= IDLE_PERIODS {
            break;
        }
    }

    assert!(was_small, "busy tables take {} bytes for {} of data", table_bytes(), driver.model.live_bytes());
    driver.check_all().unwrap();
}

fn load_and_delete(driver: &mut Driver) {
    driver.put(Space::State, key(COLD_GROUP, 0), CHECKPOINT_BYTES as usize);
    driver.close().unwrap();
    driver.start().unwrap();

    // Small records that stay can share the blocks of the large ones, and outnumber them.
    let spacing = driver.random.choice([1, 5]).unwrap();
    for number in 0..DELETED_VALUES * spacing {
        let length = if number.is_multiple_of(spacing) { 3_500 } else { 0 };
        driver.put(Space::State, key(SHRINKING_GROUP, number), length);
    }
    driver.close().unwrap();
    driver.start().unwrap();

    for number in 0..DELETED_VALUES {
        driver.stage(Space::State, Change::Delete(key(SHRINKING_GROUP, number * spacing)));
    }
}

fn write(driver: &mut Driver, groups: &[u64], keys: u32) {
    driver.put(Space::State, key(SHRINKING_GROUP, 0), 1);
    for group in groups.iter().cycle().take(6) {
        let number = driver.random.u32(..keys);
        driver.put(Space::State, key(*group, number), 1_400);
    }
    driver.end_step(Durability::Written).unwrap();
    driver.await_batches().unwrap();
}

/// A file waits at most for the rest of one pass, the pause, and the next pass.
fn check_scrub(peak_bytes: usize, reported_age: Duration) {
    let pass_idle_periods = peak_bytes as f64 / scaled(SCRUB_BYTES) as f64;
    let limit = IDLE_AFTER.mul_f64(SCRUB_PAUSE_IDLE_PERIODS + 2.0 * pass_idle_periods);
    assert!(reported_age <= limit, "the age of the scrub is {reported_age:?}, and the limit is {limit:?}");
    for file in files_in("tables") {
        let age = os().now().since(file.lock().checked_at);
        assert!(age <= limit, "the scrub has not read a file for {age:?}, and the limit is {limit:?}");
    }
}

#[test]
fn the_counts_show_a_flood_and_its_end() {
    Machine::new(1).enter();
    let mut driver = Driver::new();
    driver.options.checkpoint_bytes = CHECKPOINT_BYTES;
    driver.options.cache_bytes = 1 << 20;
    driver.start().unwrap();

    for _ in 0..40 {
        write(&mut driver, &HOT_GROUPS[..1], 10_000);
    }
    let busy = driver.store().counts();
    assert!(busy.write_stalls > 0 && busy.merge_debt_bytes > 0 && busy.most_runs > 5, "{busy:?}");

    driver.idle(IDLE_AFTER).unwrap();

    // Tiny trees do not settle, so their runs would hide those of the flooded tree.
    for group in [SHRINKING_GROUP, DEFERRED_STEP_GROUP, JOURNALED_STEP_GROUP] {
        driver.stage(Space::State, Change::Clear(KeyRange::new(key(group, 0), key(group, 1))));
    }
    driver.end_step(Durability::Written).unwrap();
    driver.idle(8 * IDLE_AFTER).unwrap();
    driver.check_all().unwrap();
    let idle = driver.store().counts();
    assert_eq!((idle.merge_debt_bytes, idle.write_stalls), (0, busy.write_stalls));
    assert!(idle.most_runs <= 3, "{idle:?}");
    assert!(idle.cache_misses > 0 && idle.scrub_age > IDLE_AFTER, "{idle:?}");

    driver.check_all().unwrap();
    let cached = driver.store().counts();
    assert!(cached.cache_hits > idle.cache_hits && cached.cache_misses == idle.cache_misses, "{cached:?}");
}

#[test]
fn a_long_log_is_not_rewritten_while_it_grows_at_both_ends() {
    Machine::new(1).enter();
    let mut driver = Driver::new();
    driver.options.checkpoint_bytes = 8 * CHECKPOINT_BYTES;
    driver.start().unwrap();

    let mut early_files = Vec::new();
    for step in 0..400 {
        driver.put(Space::Log, key(COLD_GROUP, 1_000 + step), 4_000);
        driver.put(Space::Log, key(COLD_GROUP, 999 - step), 4_000);
        driver.put(Space::State, key(COLD_GROUP, step % 8), 4_000);
        driver.end_step(Durability::Synced).unwrap();
        driver.await_batches().unwrap();
        if step == 100 {
            early_files = files_in("tables");
        }
    }
    driver.idle(5 * IDLE_AFTER).unwrap();

    let files = files_in("tables");
    early_files.retain(|early| files.iter().any(|file| std::sync::Arc::ptr_eq(file, early)));
    let unchanged_bytes: usize = early_files.iter().map(|file| file.lock().bytes.len()).sum();
    assert!(unchanged_bytes > 300_000, "{unchanged_bytes} of the first 800,000 bytes have stayed in their files");
    driver.lose_power();
    driver.start().unwrap();
    driver.check_all().unwrap();
}
