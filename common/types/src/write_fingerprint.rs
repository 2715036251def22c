//! Tells the retry of a write request from another request with the same idempotency key.

use crate::splitmix;
use crate::write::{Condition, Mutation, WriteOp};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_64;

/// A hash of all writes that a client has sent in one request. It omits what can differ between attempts, such as the
/// session token and the quorum.
///
/// Groups store it, so the function must never change. It detects accidents, and is not cryptographic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteFingerprint(#[serde(with = "crate::codec::fixed")] pub u64);

impl WriteFingerprint {
    /// Hashes the writes of a request. A batch must be whole, because a split changes its parts.
    #[must_use]
    pub fn of(ops: &[WriteOp]) -> Self {
        ops.iter().fold(Self::default(), |hash, WriteOp { key, condition, mutation, context }| {
            hash.bytes(key).condition(condition).mutation(mutation).bytes(context)
        })
    }

    fn condition(self, condition: &Condition) -> Self {
        match condition {
            Condition::None => self.number(0),
            Condition::Absent => self.number(1),
            Condition::Exists => self.number(2),
            Condition::VersionIs(version) => self.number(3).number(version.0),
            Condition::ValueIs(value) => self.number(4).bytes(value),
            Condition::UnchangedSince(version) => self.number(5).number(version.0),
        }
    }

    fn mutation(self, mutation: &Mutation) -> Self {
        match mutation {
            Mutation::Put { value, ttl } => self.number(0).bytes(value).ttl(*ttl),
            Mutation::PutUntil { value, expires_at_ms } => self.number(1).bytes(value).number(*expires_at_ms),
            Mutation::Delete => self.number(2),
            Mutation::Increment { by, ttl, at_least } => {
                self.number(3).number(by.cast_unsigned()).ttl(*ttl).optional(at_least.map(i64::cast_unsigned))
            }
            Mutation::Renew { ttl } => self.number(4).ttl(Some(*ttl)),
            Mutation::PutKeepingExpiry { value } => self.number(5).bytes(value),
            Mutation::Append { value, ttl } => self.number(6).bytes(value).ttl(*ttl),
            &Mutation::IncrementUpTo { by, ttl, at_least, at_most } => {
                self.number(7).number(at_most.cast_unsigned()).mutation(&Mutation::Increment { by, ttl, at_least })
            }
        }
    }

    fn ttl(self, ttl: Option<Duration>) -> Self {
        self.optional(ttl.map(|ttl| ttl.as_nanos() as u64))
    }

    fn optional(self, number: Option<u64>) -> Self {
        match number {
            None => self.number(0),
            Some(number) => self.number(1).number(number),
        }
    }

    fn bytes(self, bytes: &[u8]) -> Self {
        self.number(if bytes.is_empty() { 0 } else { xxh3_64(bytes) })
    }

    fn number(self, number: u64) -> Self {
        Self(splitmix::hash(self.0 ^ number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Version;
    use std::collections::BTreeSet;

    #[test]
    fn every_field_and_the_order_of_the_writes_change_the_fingerprint() {
        let mut conditions = vec![Condition::None, Condition::Absent, Condition::Exists];
        let mut mutations = vec![Mutation::Delete];
        for (number, text) in [(0_u32, ""), (1, "a")] {
            let version = Version(number.into());
            let ttl = Duration::from_millis(number.into());
            conditions.push(Condition::ValueIs(text.into()));
            conditions.extend([Condition::VersionIs(version), Condition::UnchangedSince(version)]);
            mutations.extend([
                Mutation::put(text),
                Mutation::Put { value: "a".into(), ttl: Some(ttl) },
                Mutation::PutUntil { value: text.into(), expires_at_ms: 9 },
                Mutation::PutUntil { value: "a".into(), expires_at_ms: number.into() },
                Mutation::increment(number.into()),
                Mutation::Increment { by: 1, ttl: Some(ttl), at_least: None },
                Mutation::Increment { by: 1, ttl: None, at_least: Some(number.into()) },
                Mutation::Renew { ttl },
                Mutation::Append { value: text.into(), ttl: None },
                Mutation::Append { value: "a".into(), ttl: Some(ttl) },
                Mutation::IncrementUpTo { by: 1, ttl: None, at_least: None, at_most: number.into() },
                Mutation::PutKeepingExpiry { value: text.into() },
            ]);
        }

        let delete = WriteOp::new("b", Mutation::Delete);
        let mut ops = vec![delete.clone().with_context("a".into())];
        ops.extend(conditions.into_iter().map(|condition| WriteOp { condition, ..delete.clone() }));
        ops.extend(mutations.into_iter().map(|mutation| WriteOp::new("a", mutation)));

        let mut seen = BTreeSet::new();
        for first in &ops {
            let pairs = ops.iter().map(|second| vec![first.clone(), second.clone()]);
            for request in pairs.chain([vec![first.clone()]]) {
                assert!(seen.insert(WriteFingerprint::of(&request).0), "{request:?}");
            }
        }
    }
}
