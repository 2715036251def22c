//! Flow control for snapshots and evicted entries.
//!
//! The window is [`QUEUED_BYTES`] plus what the peer confirms within the shortest round trip, as in FAST TCP. It thus
//! grows with the distance, but not with the queue of a slow link or disk. Other groups wait in the same queue.

use fulcrum_types::Mono;
use std::collections::VecDeque;
use std::time::Duration;

/// The smallest window.
const QUEUED_BYTES: usize = 512 * 1024;
/// The largest window. The stream between two nodes carries no more per round trip.
const WINDOW_BYTES_MAX: usize = 4 * 1024 * 1024;
/// A smaller message counts with this size, so that the window also limits the number of messages.
const MESSAGE_BYTES_MIN: usize = 1024;

/// The messages of one transfer that the peer has not confirmed.
#[derive(Clone, Debug, Default)]
pub(super) struct Window {
    messages: VecDeque<SentMessage>,
    bytes: usize,
    shortest_round_trip: Option<Duration>,
    bytes_per_round_trip: usize,
}

#[derive(Clone, Debug)]
struct SentMessage {
    number: u64,
    bytes: usize,
    at: Mono,
    /// Size of all unconfirmed messages at that time, including this one.
    in_flight: usize,
}

impl Window {
    pub(super) fn has_room(&self) -> bool {
        self.bytes < WINDOW_BYTES_MAX.min(QUEUED_BYTES + self.bytes_per_round_trip)
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records a message. Numbers must ascend.
    pub(super) fn add(&mut self, now: Mono, number: u64, bytes: usize) {
        let bytes = bytes.max(MESSAGE_BYTES_MIN);
        self.bytes += bytes;
        self.messages.push_back(SentMessage { number, bytes, at: now, in_flight: self.bytes });
    }

    /// Records that the peer has all messages before `next`.
    pub(super) fn confirm(&mut self, now: Mono, next: u64) {
        while let Some(message) = self.messages.pop_front_if(|message| message.number < next) {
            let took = now.since(message.at);
            let shortest = self.shortest_round_trip.unwrap_or(took).min(took);
            self.shortest_round_trip = Some(shortest);
            let per_round_trip = message.in_flight as u128 * shortest.as_micros() / took.as_micros().max(1);
            self.bytes_per_round_trip = per_round_trip as usize;
            self.bytes -= message.bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bytes in flight after 2,000 messages, on a link with a round trip of 100 ms and this rate in bytes per second.
    fn settled(message_bytes: usize, rate: u32) -> usize {
        let mut window = Window::default();
        let mut confirmations = VecDeque::new();
        let mut now = Mono(0);
        let mut link_free = now;
        for number in 0..2_000 {
            while !window.has_room() {
                let (at, next) = confirmations.pop_front().unwrap();
                now = at;
                window.confirm(now, next);
            }
            window.add(now, number, message_bytes);
            link_free = link_free.max(now) + Duration::from_secs(message_bytes as u64) / rate;
            confirmations.push_back((link_free + Duration::from_millis(100), number + 1));
        }
        window.bytes()
    }

    #[test]
    fn a_fast_link_gets_the_largest_window_with_any_size_of_messages() {
        assert_eq!([16 << 10, 256 << 10].map(|bytes| settled(bytes, 100 << 20)), [WINDOW_BYTES_MAX; 2]);
    }

    #[test]
    fn a_slow_link_gets_a_short_queue() {
        let bytes = settled(16 << 10, 2 << 20);
        assert!((700 << 10..800 << 10).contains(&bytes), "{bytes}");
    }
}
