//! The scenario with a small disk. The store's data fills it, or another program takes its last byte, while the store
//! runs or is stopped. The store must always start, answer reads and take small batches. Deletes or a drop must free
//! its space, although the other program keeps all of its own.
//!
//! Like a node, the driver adds no data to a full disk, and deletes nothing on an exhausted one.

use super::driver::{Driver, IDLE_AFTER, key, table_bytes};
use super::model::Change;
use crate::os::os;
use crate::os::simulated::machine::with_disk;
use crate::{Durability, Fullness, Space, group_range};
use bytes::Bytes;
use fulcrum_types::GroupId;

const DISK_BYTES: u64 = 4 * 1024 * 1024;
/// What the other program leaves at first. The reserve takes half of it.
const FREE_BYTES: u64 = 1024 * 1024;
/// This group has most of the data, and loses it. Its records share their files with those of the other groups.
const FREED_GROUP: u64 = 1;
/// The groups that are written in turn. A repeated group gets a larger share of the records.
const GROUPS: [u64; 5] = [FREED_GROUP, FREED_GROUP, FREED_GROUP, 2, 3];
/// The store has this many times `idle_after` to make room.
const FREEING_IDLE_PERIODS: u32 = 30;
/// What the tables may take after the deletes, beyond one and a half times the remaining data.
const SLACK_BYTES: u64 = 16 * 1024;
/// Keeps each batch of deletes small enough for a full disk.
const DELETES_PER_BATCH: usize = 20;

pub(super) fn run(driver: &mut Driver) {
    with_disk(|disk| disk.limit(DISK_BYTES, FREE_BYTES));
    driver.options.checkpoint_bytes = 1 << driver.random.u32(13..17);
    driver.start().unwrap();
    let mut keys = load(driver);

    // Alternate disturbances with deletes of a few keys.
    for _ in 0..driver.random.u32(1..4) {
        disturb(driver);
        let count = driver.random.usize(..=keys.len() / 4);
        delete(driver, &mut keys, count);
    }
    disturb(driver);

    // Remove the rest of the group, by a drop or key by key.
    if driver.random.bool() {
        driver.stage(Space::State, Change::Clear(group_range(GroupId(FREED_GROUP))));
        commit(driver);
    } else {
        await_condition(driver, "the deletes stay refused", |driver| {
            delete(driver, &mut keys, usize::MAX);
            keys.is_empty()
        });
    }

    // The store must then free the space by itself, and start again.
    await_condition(driver, "the space is not freed", |driver| {
        let limit = driver.model.live_bytes() * 3 / 2 + SLACK_BYTES;
        table_bytes() <= limit && driver.store().fullness() != Fullness::Exhausted
    });
    restart(driver);
}

/// Writes until the disk is full, or half as much. Returns the keys of [`FREED_GROUP`], in random order.
fn load(driver: &mut Driver) -> Vec<Bytes> {
    let bytes_max = if driver.random.bool() { u64::MAX } else { FREE_BYTES / 4 };
    let length_max = 1 << driver.random.u32(7..12);
    let mut keys = Vec::new();
    let mut bytes = 0;

    while driver.store().fullness() == Fullness::Normal && bytes < bytes_max {
        for group in GROUPS.repeat(4096 / length_max) {
            let key = key(group, driver.random.u32(..));
            let length = driver.random.usize(..length_max);
            bytes += (key.len() + length) as u64;
            if group == FREED_GROUP {
                keys.push(key.clone());
            }
            driver.put(Space::State, key, length);
        }
        commit(driver);
    }
    keys
}

fn commit(driver: &mut Driver) {
    driver.end_step(Durability::Synced).unwrap();
    driver.await_batches().unwrap();
}

/// Deletes up to `count` of the keys, as long as a node would accept that.
fn delete(driver: &mut Driver, keys: &mut Vec<Bytes>, count: usize) {
    let kept = keys.len().saturating_sub(count);
    while keys.len() > kept && driver.store().fullness() != Fullness::Exhausted {
        for key in keys.drain(keys.len().saturating_sub(DELETES_PER_BATCH).max(kept)..) {
            driver.stage(Space::State, Change::Delete(key));
        }
        commit(driver);
    }
}

/// Lets the other program take the free space, restarts the store, or does both.
fn disturb(driver: &mut Driver) {
    let fills_while_running = driver.random.bool();
    if fills_while_running {
        with_disk(|disk| disk.limit(DISK_BYTES, 0));
        commit(driver);
        let pause = IDLE_AFTER / driver.random.u32(1..100);
        driver.idle(pause).unwrap();
    }
    if driver.random.bool() {
        restart(driver);
    }
}

/// Stops the store by a kill or a power loss, and starts it again. The disk may fill up in between.
fn restart(driver: &mut Driver) {
    // An unsynced batch can leave a torn tail.
    driver.end_step(Durability::Written).unwrap();
    let pause = IDLE_AFTER / driver.random.u32(200..4_000);
    driver.idle(pause).unwrap();
    if driver.random.bool() {
        driver.kill()
    } else {
        driver.lose_power()
    }

    if driver.random.bool() {
        with_disk(|disk| disk.limit(DISK_BYTES, 0));
    }
    driver.start().expect("the store must start on a full disk");
    commit(driver);
}

/// Lets the store run until `condition` holds. Panics with `failure` if that takes too long.
fn await_condition(driver: &mut Driver, failure: &str, mut condition: impl FnMut(&mut Driver) -> bool) {
    let deadline = os().now() + FREEING_IDLE_PERIODS * IDLE_AFTER;
    while !condition(driver) {
        let tables = table_bytes();
        let data = driver.model.live_bytes();
        assert!(os().now() < deadline, "{failure}; the tables take {tables} bytes for {data} of data");
        driver.idle(IDLE_AFTER / 8).unwrap();
    }
}
