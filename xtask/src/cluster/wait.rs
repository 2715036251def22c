//! Waits for a condition, with a timeout.

use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Calls a function every 50 ms until it returns a value. Returns `None` after the time limit.
#[allow(clippy::disallowed_methods, reason = "this command has one thread and no event loop")]
pub(crate) fn until<T>(within: Duration, mut poll: impl FnMut() -> Option<T>) -> Option<T> {
    let begun = Instant::now();
    loop {
        if let Some(value) = poll() {
            return Some(value);
        }
        if begun.elapsed() > within {
            return None;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn returns_the_first_value_or_none_after_the_limit() {
        assert_eq!(until(Duration::ZERO, || Some(1)), Some(1));
        let mut calls = 0;
        let third = || {
            calls += 1;
            (calls == 3).then_some(calls)
        };
        assert_eq!(until(Duration::from_secs(60), third), Some(3));
        assert_eq!(until::<()>(Duration::ZERO, || None), None);
    }
}
