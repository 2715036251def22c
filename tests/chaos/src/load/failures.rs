//! Counts failed transactions.

use fulcrum_client::Error;
use std::collections::BTreeMap;

/// Counts of failed transactions. A transaction fails if it is rejected, all its attempts are aborted, or its response
/// is lost. A lost response counts even if a lookup finds the outcome later.
#[derive(Clone, Debug, Default)]
pub struct Failures {
    /// Number of failures by error code.
    pub by_code: BTreeMap<&'static str, u64>,
    /// The first error message of each code.
    pub like: BTreeMap<&'static str, String>,
}

impl Failures {
    /// Records a failure.
    pub fn note(&mut self, label: &str, error: &Error) {
        *self.by_code.entry(error.code()).or_default() += 1;
        let words = || format!("{label}: {error}");
        self.like.entry(error.code()).or_insert_with(words);
    }

    /// Merges the failures of another client.
    pub fn join(&mut self, other: Failures) {
        for (code, words) in other.like {
            self.like.entry(code).or_insert(words);
        }
        for (code, number) in other.by_code {
            *self.by_code.entry(code).or_default() += number;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fulcrum_client::RequestError;
    use fulcrum_types::TransactionId;

    #[test]
    fn failures_are_counted_by_error_code() {
        let locked = RequestError::Locked { by: TransactionId::default() };
        let mut records = Failures::default();
        records.note("bank transaction", &Error::Request(locked.clone()));
        records.note("bank transaction", &Error::GaveUp { attempts: 9, last: locked });
        let mut other = Failures::default();
        other.note("list transaction", &Error::Unreachable { reason: "refused".to_owned() });
        records.join(other);
        assert_eq!(records.by_code, BTreeMap::from([("LOCKED", 2), ("UNREACHABLE", 1)]));
        assert!(records.like["UNREACHABLE"].starts_with("list transaction: "));
    }
}
