//! Tests when a primary asks its core to advance replicated time.

use super::fake::*;
use crate::kv::state_machine::encode_writes;

use fulcrum_replication::{Effect, Input, LogChange};
use fulcrum_types::*;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

fn entry(index: u64, time: u64, payload: Payload) -> Vec<Effect> {
    let entry = Entry { position: position(1, index), time: ReplicatedTime(time), payload };
    let change = LogChange::Append(vec![entry]);
    vec![Effect::Write { id: WriteId(index), change }, Effect::Commit { through: Index(index) }]
}

/// Returns a primary that has applied `count` values. The values were written at replicated time 1,000 and expire after
/// 500 ms.
fn brief_values(count: usize) -> Bench {
    let mut bench = Bench::new(options(Mode::Sync, Fsync::Always));
    let ttl = Some(Duration::from_millis(500));
    let brief = |n: usize| WriteOp::new(format!("k{n}"), Mutation::Put { value: "v".into(), ttl });
    let ops: Vec<WriteOp> = (0..count).map(brief).collect();
    bench.effects(0, entry(1, 1000, Payload::Command(encode_writes(&[WriteRequest::new(None, ops)]))));
    bench.inputs();
    bench
}

/// Ticks the node every 10 ms from `from_ms` until `until_ms`. Returns the `due` time of each `ExpiryTick` input that
/// the core received.
fn expiry_ticks(bench: &mut Bench, from_ms: u64, until_ms: u64) -> Vec<u64> {
    for ms in (from_ms..until_ms).step_by(10) {
        bench.tick(ms);
    }
    let due = |input| match input {
        Input::ExpiryTick { due } => Some(due.0),
        _ => None,
    };
    bench.inputs().into_iter().filter_map(due).collect()
}

#[test]
fn an_expiry_tick_without_effect_is_repeated_every_100_ms() {
    let mut bench = brief_values(1);
    bench.script(|_, _| Vec::new());
    assert_eq!(expiry_ticks(&mut bench, 1_000, 2_000), [1_500; 10]);
    *bench.stage.status.lock().unwrap() = status(Role::Backup);
    assert_eq!(expiry_ticks(&mut bench, 2_000, 3_000), [0; 0], "a backup must send no expiry ticks");
}

#[test]
fn remaining_expired_values_are_removed_by_the_next_entries_at_once() {
    let mut bench = brief_values(200);
    let last = AtomicU64::new(1);
    bench.script(move |_, input| match input {
        Input::ExpiryTick { due } if due.0 == 1_500 => {
            let index = last.fetch_add(1, Ordering::Relaxed) + 1;
            entry(index, 1_600, Payload::Noop)
        }
        _ => Vec::new(),
    });
    // Each entry removes 64 values. Once all values are removed, the next due time is the expiry of their tombstones,
    // ten minutes later.
    assert_eq!(expiry_ticks(&mut bench, 1_000, 1_050), [1_500; 4]);
    assert_eq!(expiry_ticks(&mut bench, 1_050, 1_200), [601_600]);
}
