//! Sends ticks to the event loop, and tells the node if they show that it is starved.
//!
//! A CPU limit or other processes can stop a node several times per second. Its timer then fires late.

use crate::runtime::inbox::Inbox;
use crate::timers::{STALL_MIN, STALLS_WITHIN, TICK_MAX, TICKS_PER_HEARTBEAT};
use fulcrum_cluster::ClusterMap;
use fulcrum_node::event::Event;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// A node is starved if it has this many stalls within [`STALLS_WITHIN`]. Single pauses are lapses instead.
const STALLS_MIN: usize = 3;
const LOG_EVERY: Duration = Duration::from_secs(60);

/// Sends at least four ticks per shortest heartbeat interval of any keyspace.
pub(super) async fn run(inbox: Arc<Inbox>, map: watch::Receiver<Arc<ClusterMap>>) {
    let mut stalls = RecentStalls::default();
    let mut reported = Duration::ZERO;
    let mut next_log = Instant::now();
    loop {
        let due = Instant::now() + interval(&map.borrow());
        tokio::time::sleep_until(due).await;

        let now = Instant::now();
        let length = stalls.note_tick(due, now);
        if length != reported {
            reported = length;
            inbox.event(Event::Stalls { length });
        }
        if !length.is_zero() && now >= next_log {
            next_log = now + LOG_EVERY;
            let stall_ms = length.as_millis() as u64;
            tracing::info!(stall_ms, "this node is starved of CPU time; check its CPU limit and the machine's load");
        }
        inbox.tick();
    }
}

fn interval(map: &ClusterMap) -> Duration {
    let heartbeats = map.keyspaces().values().map(|keyspace| keyspace.options.timing.heartbeat);
    heartbeats.map(|heartbeat| heartbeat / TICKS_PER_HEARTBEAT).fold(TICK_MAX, Duration::min)
}

/// The end and the length of each stall within [`STALLS_WITHIN`], oldest first.
#[derive(Default)]
struct RecentStalls(VecDeque<(Instant, Duration)>);

impl RecentStalls {
    /// Records a tick. Returns the longest recent stall, or zero without [`STALLS_MIN`] of them.
    fn note_tick(&mut self, due: Instant, now: Instant) -> Duration {
        if now - due >= STALL_MIN {
            self.0.push_back((now, now - due));
        }
        while self.0.pop_front_if(|(ended, _)| now - *ended > STALLS_WITHIN).is_some() {}

        let longest = self.0.iter().map(|(_, length)| *length).max();
        longest.filter(|_| self.0.len() >= STALLS_MIN).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The result in milliseconds, after ticks that are late by these times.
    fn length_after(delays_ms: impl IntoIterator<Item = u64>) -> u128 {
        let mut stalls = RecentStalls::default();
        let mut now = Instant::now();
        let lengths = delays_ms.into_iter().map(|delay_ms| {
            let due = now + TICK_MAX;
            now = due + Duration::from_millis(delay_ms);
            stalls.note_tick(due, now)
        });
        lengths.fold(0, |_, length| length.as_millis())
    }

    #[test]
    fn only_repeated_recent_stalls_make_a_node_starved() {
        assert_eq!(length_after([175, 0, 275, 75]), 275);
        assert_eq!(length_after([40; 100]), 0);
        assert_eq!(length_after([2_000, 0, 2_000, 0, 2_000]), 0);
        assert_eq!(length_after([175; 10].into_iter().chain([0; 120])), 0);
    }
}
