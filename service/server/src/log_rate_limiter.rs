//! Rate-limits log lines that remote peers can trigger, and counts the suppressed lines.

use fulcrum_types::Mono;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Allows `lines_max` lines per interval of length `interval`.
#[derive(Clone, Copy, Debug)]
pub struct LogRateLimiter {
    lines_max: u64,
    interval: Duration,
    /// The start of the current interval.
    since: Mono,
    /// Number of lines in the current interval, including the suppressed ones.
    lines: u64,
}

/// Allows 5 lines per second.
impl Default for LogRateLimiter {
    fn default() -> Self {
        Self::new(5, Duration::from_secs(1))
    }
}

impl LogRateLimiter {
    /// Allows `lines_max` lines per interval of length `interval`.
    #[must_use]
    pub const fn new(lines_max: u64, interval: Duration) -> Self {
        Self { lines_max, interval, since: Mono(0), lines: 0 }
    }

    /// Counts a line. Returns whether to write it, and how many lines were suppressed in the interval that has just
    /// ended.
    pub fn one_more(&mut self, now: Mono) -> (bool, u64) {
        let mut suppressed = 0;
        if now.since(self.since) >= self.interval {
            suppressed = self.lines.saturating_sub(self.lines_max);
            self.since = now;
            self.lines = 0;
        }

        self.lines += 1;
        (self.lines <= self.lines_max, suppressed)
    }
}

/// Separate limits for several kinds of lines: 20 lines of each kind per 10 s. It needs no [`Clock`](fulcrum_os::Clock).
#[derive(Debug)]
pub struct LogRateLimiters {
    created_at: Instant,
    kinds: Mutex<BTreeMap<&'static str, LogRateLimiter>>,
}

impl Default for LogRateLimiters {
    fn default() -> Self {
        Self { created_at: Instant::now(), kinds: Mutex::default() }
    }
}

impl LogRateLimiters {
    const LIMIT_PER_KIND: LogRateLimiter = LogRateLimiter::new(20, Duration::from_secs(10));

    /// Counts a line of this kind. Returns `None` if the line must be suppressed. Otherwise returns the number of lines
    /// suppressed in the interval that has just ended, if any.
    pub fn admits(&self, kind: &'static str) -> Option<u64> {
        let now = u64::try_from(self.created_at.elapsed().as_nanos()).unwrap_or(u64::MAX);
        let mut kinds = self.kinds.lock();
        let (shown, suppressed) = kinds.entry(kind).or_insert(Self::LIMIT_PER_KIND).one_more(Mono(now));
        shown.then_some(suppressed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_a_few_lines_per_second_and_counts_the_rest() {
        let mut limiter = LogRateLimiter::default();
        let at = |ms: u64| Mono(ms * 1_000_000);
        let shown = (0..20).filter(|ms| limiter.one_more(at(5_000 + ms)).0).count();
        assert_eq!(shown, 5);
        assert_eq!(limiter.one_more(at(6_100)), (true, 15));
        assert_eq!(limiter.one_more(at(7_200)), (true, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn limits_each_kind_of_line_separately() {
        let limiters = LogRateLimiters::default();
        let shown = (0..1000).filter(|_| limiters.admits("flood").is_some());
        assert_eq!(shown.count(), 20);
        assert_eq!(limiters.admits("another kind"), Some(0));
        tokio::time::advance(Duration::from_secs(10)).await;
        assert_eq!(limiters.admits("flood"), Some(980), "the number of suppressed lines must be reported");
        assert_eq!(limiters.admits("flood"), Some(0));
    }
}
