//! Waits for a condition, with a time limit.

use std::time::{Duration, Instant};

/// Time limit of [`eventually`](crate::eventually). It is long, because the machine may be busy.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The pause after a number of failed checks. It grows from 2 ms to 100 ms, so that long waits cost little CPU time.
pub fn pause(checks: u32) -> Duration {
    Duration::from_millis(2) * checks.min(50)
}

/// The result of one check: a `bool`, or an `Option` with the value that the caller waits for.
pub trait Condition {
    /// The value that the wait returns.
    type Value;

    /// Returns `None` while the condition does not hold.
    fn value(self) -> Option<Self::Value>;
}

impl Condition for bool {
    type Value = ();

    fn value(self) -> Option<()> {
        self.then_some(())
    }
}

impl<T> Condition for Option<T> {
    type Value = T;

    fn value(self) -> Option<T> {
        self
    }
}

/// Blocks until a [`Condition`] holds, and returns its value. Returns `None` after the time limit.
#[allow(clippy::disallowed_methods, reason = "the callers wait for other processes")]
pub fn until<C: Condition>(within: Duration, mut check: impl FnMut() -> C) -> Option<C::Value> {
    let begun = Instant::now();
    let mut checks = 0;
    loop {
        checks += 1;
        let value = check().value();
        if value.is_some() || begun.elapsed() > within {
            return value;
        }
        std::thread::sleep(pause(checks));
    }
}

/// In an asynchronous test, evaluates a [`Condition`] until it holds, and returns its value. The condition may use
/// `.await`, `?` and `return`, like an `async` block. Panics after [`TIMEOUT`].
///
/// This is a macro, so that it uses the caller's `tokio`. `xtask` and the pure crates need not compile that crate.
#[macro_export]
macro_rules! eventually {
    ($what:expr, $condition:expr $(,)?) => {{
        let waiting = ::tokio::time::timeout($crate::wait::TIMEOUT, async {
            let mut checks = 0;
            loop {
                checks += 1;
                let condition = async { $condition }.await;
                match $crate::wait::Condition::value(condition) {
                    Some(value) => break value,
                    None => ::tokio::time::sleep($crate::wait::pause(checks)).await,
                }
            }
        });
        let Ok(value) = waiting.await else { panic!("timed out waiting until {}", $what) };
        value
    }};
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn returns_the_first_value_or_none_after_the_limit() {
        let mut values = [None, None, Some(3), Some(4)].into_iter();
        assert_eq!(until(TIMEOUT, || values.next().flatten()), Some(3));
        assert_eq!(until(Duration::ZERO, || true), Some(()));
        assert_eq!(until(Duration::ZERO, || false), None);
    }
}
