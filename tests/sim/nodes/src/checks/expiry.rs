//! Checks at the end of a run that values with a time to live expire even when no client writes.
//!
//! These values use separate keys, one in each group. The history checkers ignore those keys, because the checkers do
//! not model expiry.

use crate::workloads::single_keys::Session;

use crate::environment::time::{MS, SEC, Time};
use crate::world::World;
use bytes::Bytes;
use fulcrum_checker::{History, ObservedValue, Outcome};
use fulcrum_types::GroupId;
use std::time::Duration;

const PREFIX: &str = "expiring";
const TIME_TO_LIVE: Duration = Duration::from_millis(200);
/// Time limit for a value to expire, counted from the acknowledgement of its write. The limit allows for clocks that
/// run at different rates, and for replicas that learn of the expiry one heartbeat late.
const EXPIRES_WITHIN: Time = 3 * SEC;
const PROPERTY: &str = "time to live (expiry without writes)";

/// Returns the history without the operations on the time-to-live keys.
pub(crate) fn without_expiring_keys(history: &History) -> History {
    let operations = history.operations().iter();
    operations.filter(|operation| !operation.key.starts_with(PREFIX.as_bytes())).cloned().collect()
}

/// Writes a value with a time to live in each group, and waits until the value has expired and reads no longer return
/// it.
pub(crate) fn check_values_expire(world: &mut World, due: Time) {
    let keys = keys(world);
    for (group, key) in &keys {
        world.retry_until_done("progress (a write with a time to live)", due, |session, now, until, process| {
            session.begin_put(now, until, (*group, key.clone()), Some(TIME_TO_LIVE), process);
        });
    }
    let expired_by = world.now + EXPIRES_WITHIN;
    for (group, key) in keys {
        while world.failure.is_none() && is_visible(world, group, &key, due) {
            if world.now >= expired_by {
                let state = world.describe();
                world.fail(PROPERTY, format!("{key:?} of {group} has not expired:\n{state}"));
            }
            world.run_until(world.now + 20 * MS);
        }
    }
}

/// Returns one key for each group.
fn keys(world: &World) -> Vec<(GroupId, Bytes)> {
    let groups = world.plan.groups.iter();
    groups.filter_map(|plan| Some((plan.group, world.unused_key(plan.group, PREFIX)?))).collect()
}

fn is_visible(world: &mut World, group: GroupId, key: &Bytes, due: Time) -> bool {
    let level = world.strongest_level();
    let read = |session: &mut Session, now: Time, until: Time, _: &mut _| {
        session.begin_read(now, until, group, key.clone(), level);
    };
    let outcome = world.retry_until_done("progress (a read of a value with a time to live)", due, read);
    matches!(outcome, Some(Outcome::Read(ObservedValue::Present { .. })))
}
