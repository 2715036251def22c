//! Checks at the end of a run that values with a time to live expire even when no client writes.
//!
//! These values use separate keys, one in each group. The history checkers ignore those keys, because the checkers do
//! not model expiry.

use super::client::Lane;
use super::plan::Plan;
use super::time::{MS, SEC, Time};
use super::world::World;
use bytes::Bytes;
use fulcrum_checker::{History, ObservedValue, Outcome};
use fulcrum_types::GroupId;
use std::time::Duration;

const PREFIX: &str = "fleeting ";
const TIME_TO_LIVE: Duration = Duration::from_millis(200);
/// Time limit for a value to expire, counted from the acknowledgement of its write. The limit allows for clocks that
/// run at different rates, and for replicas that learn of the expiry one heartbeat late.
const GONE_WITHIN: Time = 3 * SEC;
const PROPERTY: &str = "time to live (expiry without writes)";

/// Returns the history without the operations on the time-to-live keys.
pub(super) fn without_expiring_keys(history: &History) -> History {
    let judged = history.operations().iter();
    judged.filter(|operation| !operation.key.starts_with(PREFIX.as_bytes())).cloned().collect()
}

/// Writes a value with a time to live in each group, and waits until the value has expired and reads no longer return
/// it.
pub(super) fn check_values_expire(world: &mut World, due: Time) {
    let keys = keys(&world.plan);
    for (group, key) in &keys {
        world.insist("progress (a write with a time to live)", due, |lane, now, until, process| {
            lane.begin_put(now, until, (*group, key.clone()), Some(TIME_TO_LIVE), process);
        });
    }
    let gone_by = world.now + GONE_WITHIN;
    for (group, key) in keys {
        while world.failure.is_none() && is_there(world, group, &key, due) {
            if world.now >= gone_by {
                let state = world.describe();
                world.fail(PROPERTY, format!("{key:?} of {group} has not expired:\n{state}"));
            }
            world.run_until(world.now + 20 * MS);
        }
    }
}

/// Returns one key for each group.
fn keys(plan: &Plan) -> Vec<(GroupId, Bytes)> {
    let groups = plan.groups.iter();
    groups
        .filter_map(|of| {
            let mut names = (0..).map(|number| Bytes::from(format!("{PREFIX}{number}")));
            let own = names.find(|name| plan.map.group_of(of.keyspace, name) == Some(of.group))?;
            Some((of.group, own))
        })
        .collect()
}

fn is_there(world: &mut World, group: GroupId, key: &Bytes, due: Time) -> bool {
    let level = world.strongest_level();
    let read = |lane: &mut Lane, now: Time, until: Time, _: &mut _| {
        lane.begin_read(now, until, group, key.clone(), level);
    };
    let outcome = world.insist("progress (a read of a value with a time to live)", due, read);
    matches!(outcome, Some(Outcome::Read(ObservedValue::Present { .. })))
}
