//! Flow control for snapshots and evicted entries, with the scheduler's [window](fulcrum_types::window).
//!
//! The window limits the unconfirmed messages of a transfer. It adapts to the delay of the confirmations, so that the
//! transfer builds only a short queue in front of the messages of clients.

use fulcrum_types::Mono;
use fulcrum_types::window::{Baseline, TARGET_DELAY, WINDOW_MIN, Window, WindowPermit};
use std::collections::VecDeque;
use std::time::Duration;

/// The queueing delay that an urgent transfer aims at. It takes capacity from clients, but lets heartbeats arrive in
/// time.
const URGENT_DELAY: Duration = Duration::from_millis(64);
/// Other transfers aim at the usual latency divided by this number, but at most at [`TARGET_DELAY`].
const DELAY_DIVISOR: u32 = 2;
/// The shortest such delay. Pages are large already, so they need no queue to form batches.
const DELAY_MIN: Duration = Duration::from_millis(2);
/// The largest window. The stream between two nodes carries no more per round trip.
const WINDOW_BYTES_MAX: usize = 4 * 1024 * 1024;
/// A smaller message counts with this size, so that the window also limits the number of messages.
const MESSAGE_BYTES_MIN: usize = 1024;
/// A message of this size fills the smallest window. Many transfers to one node thus add up to a short queue.
const PAGE_BYTES: u64 = 16 * 1024;

/// The messages of one transfer that the peer has not confirmed.
#[derive(Clone, Debug, Default)]
pub(super) struct TransferWindow {
    messages: VecDeque<SentMessage>,
    /// Total size of `messages`.
    bytes: usize,
    window: Window,
    /// The delay of the link without a queue.
    baseline: Baseline,
    /// Whether the window aims at [`URGENT_DELAY`].
    is_urgent: bool,
}

#[derive(Clone, Debug)]
struct SentMessage {
    number: u64,
    bytes: usize,
    admitted: WindowPermit,
}

impl TransferWindow {
    /// Whether another message may follow.
    pub(super) fn has_room(&self) -> bool {
        self.bytes < WINDOW_BYTES_MAX && self.window.has_room()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn set_urgent(&mut self, is_urgent: bool) {
        self.is_urgent = is_urgent;
    }

    /// Records a message. Numbers must ascend.
    pub(super) fn add(&mut self, now: Mono, number: u64, bytes: usize) {
        let bytes = bytes.max(MESSAGE_BYTES_MIN);
        self.bytes += bytes;

        // A page costs the whole smallest window, and a smaller message costs its share of that.
        let cost = WINDOW_MIN * PAGE_BYTES.min(bytes as u64) / PAGE_BYTES;
        let admitted = self.window.admit(now, cost);
        self.messages.push_back(SentMessage { number, bytes, admitted });
    }

    /// Records that the peer has all messages before `next`.
    pub(super) fn confirm(&mut self, now: Mono, next: u64) {
        let ordinary = (self.baseline.usual() / DELAY_DIVISOR).clamp(DELAY_MIN, TARGET_DELAY);
        let target = if self.is_urgent { URGENT_DELAY } else { ordinary };
        while let Some(message) = self.messages.pop_front_if(|message| message.number < next) {
            self.window.release(now, message.admitted);
            self.window.adapt(now, message.admitted, &mut self.baseline, target);
            self.bytes -= message.bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bytes in flight after 2,000 messages, on a link with a round trip of 100 ms and this rate in bytes per
    /// second.
    fn settled(message_bytes: usize, rate: u32, is_urgent: bool) -> usize {
        let mut window = TransferWindow::default();
        window.set_urgent(is_urgent);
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
        assert_eq!([16 << 10, 256 << 10].map(|bytes| settled(bytes, 100 << 20, false)), [WINDOW_BYTES_MAX; 2]);
    }

    #[test]
    fn a_transfer_with_a_small_share_of_a_link_keeps_few_pages_in_flight() {
        assert!(settled(16 << 10, 200 << 10, false) <= 64 << 10);
    }

    #[test]
    fn a_slow_link_stays_busy_with_a_short_queue_unless_the_transfer_is_urgent() {
        let rate = 10 << 20;
        let in_flight_ms = |is_urgent| settled(16 << 10, rate, is_urgent) * 1_000 / rate as usize;
        assert!((100..135).contains(&in_flight_ms(false)), "{}", in_flight_ms(false));
        assert!((150..200).contains(&in_flight_ms(true)), "{}", in_flight_ms(true));
    }
}
