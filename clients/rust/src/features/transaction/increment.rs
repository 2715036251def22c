//! Increments in a transaction. A commit has one write per key, so the client combines the writes of a key.
//!
//! | Earlier write | Later write | Combined write |
//! | --- | --- | --- |
//! | increment by 2 | increment by 3 | increment by 5 |
//! | put `7` | increment by 3 | put `10` |
//! | delete | increment by 3 | put `3` |
//! | put with a time to live | put that keeps the expiry | the later value, with that time to live |
//! | any | other put or delete | the later write |

use crate::values::error::Error;
use bytes::Bytes;
use fulcrum_types::{Increment, Mutation, Observed, RequestError, WriteOutcome};

/// Adds to the counter in `value`.
pub(super) fn add(value: Option<&Bytes>, by: i64) -> Result<i64, Error> {
    Mutation::add_to_counter(value.map(|value| &value[..]), by).map_err(|outcome| {
        let overflow = outcome == WriteOutcome::NotIncremented { overflow: true };
        Error::Request(RequestError::NotIncremented { overflow })
    })
}

/// One write with the effect of two writes of a key.
#[derive(Debug, PartialEq)]
pub(super) struct CombinedWrite {
    pub(super) mutation: Mutation,
    /// False if a bound of the two writes is violated, and `mutation` no longer carries that bound.
    pub(super) bounds_hold: bool,
}

/// Combines two writes of a key. `read` is the key's state before the transaction, if the transaction has read it.
pub(super) fn combine(earlier: &Mutation, later: Mutation, read: Option<&Observed>) -> Result<CombinedWrite, Error> {
    match (earlier.as_increment(), later.as_increment()) {
        // Two increments add up. The first bounds then apply to the final value, so they shift by the second amount.
        (Some(first), Some(second)) => {
            let Some(by) = first.by.checked_add(second.by) else {
                return Err(Error::Request(RequestError::NotIncremented { overflow: true }));
            };
            let shifted = |bound: Option<i64>| bound.map(|bound| bound.saturating_add(second.by));
            let at_least = shifted(first.at_least).max(second.at_least);
            let at_most = shifted(first.at_most).into_iter().chain(second.at_most).min();
            Ok(CombinedWrite { mutation: Increment { by, at_least, at_most, ..first }.into(), bounds_hold: true })
        }

        // After a put or delete, the client knows the counter and can compute the result itself.
        (None, Some(increment)) => {
            let counter = add(earlier.value(), increment.by)?;
            let value = counter.to_string().into();
            let mutation = match earlier {
                Mutation::Delete => Mutation::Put { value, ttl: increment.ttl },
                _ => put_keeping_expiry(Some(earlier), value, read)?,
            };
            Ok(CombinedWrite { mutation, bounds_hold: increment.allows(counter) })
        }

        // The servers never see an overwritten increment, so the client must check its bounds.
        (Some(increment), None) if increment.is_bounded() => {
            let reason = "the transaction overwrites an increment with `at_least` or `at_most`, so that bound cannot \
                          be checked; nothing was applied; get the key before you overwrite it";
            let read = read.ok_or_else(|| Error::Config { reason: reason.into() })?;
            let counter = add(read.value.as_ref().map(|stored| &stored.value), increment.by)?;
            Ok(CombinedWrite { mutation: later, bounds_hold: increment.allows(counter) })
        }

        (_, None) => Ok(CombinedWrite { mutation: later, bounds_hold: true }),
    }
}

/// Returns the put of `value` that keeps the expiry that a key has after the transaction's `earlier` write.
pub(super) fn put_keeping_expiry(
    earlier: Option<&Mutation>,
    value: Bytes,
    read: Option<&Observed>,
) -> Result<Mutation, Error> {
    match earlier {
        Some(Mutation::Delete) => Ok(Mutation::put(value)),
        Some(&Mutation::Put { ttl, .. }) => Ok(Mutation::Put { value, ttl }),

        // The time to live of an increment applies only if the increment creates the key.
        Some(
            &(Mutation::Increment { ttl: ttl @ Some(_), .. } | Mutation::IncrementUpTo { ttl: ttl @ Some(_), .. }),
        ) => {
            let reason = "a put keeps the expiry of an increment with a time to live, which depends on whether the key \
                          exists; nothing was applied; get the key before the put";
            let read = read.ok_or_else(|| Error::Config { reason: reason.into() })?;
            Ok(if read.value.is_some() { Mutation::PutKeepingExpiry { value } } else { Mutation::Put { value, ttl } })
        }

        _ => Ok(Mutation::PutKeepingExpiry { value }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_types::{Version, VersionedValue};
    use std::time::Duration;

    const SECOND: Option<Duration> = Some(Duration::from_secs(1));
    const MINUTE: Option<Duration> = Some(Duration::from_secs(60));

    fn increment(by: i64, ttl: Option<Duration>, at_least: Option<i64>) -> Mutation {
        Mutation::Increment { by, ttl, at_least }
    }

    fn put(value: &'static str, ttl: Option<Duration>) -> Mutation {
        Mutation::Put { value: value.into(), ttl }
    }

    #[test]
    fn combined_writes_keep_every_bound_and_the_first_expiry() {
        for (earlier, later, combined, holds) in [
            (increment(-5, SECOND, Some(0)), increment(3, MINUTE, Some(1)), increment(-2, SECOND, Some(3)), true),
            (increment(5, None, None), increment(-3, MINUTE, Some(1)), increment(2, None, Some(1)), true),
            (put("7", None), increment(-7, MINUTE, Some(0)), put("0", None), true),
            (put("7", SECOND), increment(-8, MINUTE, Some(0)), put("-1", SECOND), false),
            (Mutation::Delete, increment(2, MINUTE, None), put("2", MINUTE), true),
            (increment(1, None, None), Mutation::Delete, Mutation::Delete, true),
        ] {
            assert_eq!(
                combine(&earlier, later, None).unwrap(),
                CombinedWrite { mutation: combined, bounds_hold: holds },
                "after {earlier:?}"
            );
        }
    }

    #[test]
    fn an_overwritten_bound_is_checked_against_the_read_value() {
        let overwrite = |read| combine(&increment(-1, None, Some(0)), Mutation::Delete, read);
        let version = Version(1);
        let one = Observed { version, value: Some(VersionedValue { value: "1".into(), version, expires_at_ms: 0 }) };
        let absent = Observed { version, value: None };
        assert_eq!(overwrite(Some(&one)).unwrap(), CombinedWrite { mutation: Mutation::Delete, bounds_hold: true });
        assert_eq!(overwrite(Some(&absent)).unwrap(), CombinedWrite { mutation: Mutation::Delete, bounds_hold: false });
        assert_eq!(overwrite(None).unwrap_err().code(), "CONFIG");
    }

    #[test]
    fn the_expiry_after_an_increment_with_a_time_to_live_depends_on_the_read_value() {
        let keep = |read| put_keeping_expiry(Some(&increment(1, SECOND, None)), "v".into(), read);
        let version = Version(1);
        let one = Observed { version, value: Some(VersionedValue { value: "1".into(), version, expires_at_ms: 0 }) };
        let absent = Observed { version, value: None };
        assert_eq!(keep(Some(&one)).unwrap(), Mutation::PutKeepingExpiry { value: "v".into() });
        assert_eq!(keep(Some(&absent)).unwrap(), put("v", SECOND));
        assert_eq!(keep(None).unwrap_err().code(), "CONFIG");
    }

    #[test]
    fn impossible_increments_are_errors() {
        for (earlier, overflow) in [(put("text", None), false), (Mutation::increment(i64::MAX), true)] {
            let error = combine(&earlier, Mutation::increment(1), None).unwrap_err();
            assert_eq!(error.request_error(), Some(&RequestError::NotIncremented { overflow }));
        }
    }
}
