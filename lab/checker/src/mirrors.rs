//! Checks the reads of mirrors. Each client has one mirror, and its operations may overlap.
//!
//! - **The age is true.** A read has each write that was acknowledged before its start, less the staleness in its
//!   receipt. If a router has answered, `max_stale` applies instead.
//! - **The age is allowed.** It is within the achieved level, which is `max_stale` or `if_unreachable`.
//! - **No client goes back.** A read has the acknowledged writes of its client, and all that its client has read.
//! - **Each answer has a cause:** a put of that value, or a delete, or no earlier write.
//!
//! A mirror's receipt has no log position, so this check compares only versions. The keyspace must lose no write.

use crate::history::{Call, History, ObservedValue, Operation, Outcome};
use crate::violation::Violation;
use fulcrum_types::{ClientId, Index, Level, StalenessBasis};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The options of all mirrors.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The age of an answer that is not lowered.
    pub max_stale: Duration,
    /// The age of any answer.
    pub if_unreachable: Duration,
}

/// A version that a read must have, and the index of the operation that shows it.
type Floor = Option<(Index, usize)>;

/// What a client knows of one key.
#[derive(Default)]
struct Knowledge {
    floor: Floor,
    /// The operations that have not ended before the present one, by their end.
    running: BTreeSet<(u64, Floor)>,
}

/// Checks all reads of a history that has only puts, deletes, and reads of mirrors.
#[must_use]
pub fn check(history: &History, limits: Limits) -> Vec<Violation> {
    let operations = history.operations();
    let mut violations = Vec::new();
    for (key, places) in history.by_key() {
        let writes = places.iter().map(|place| (*place, &operations[*place]));
        let writes = Writes(writes.filter(|(_, one)| one.is_written() || one.outcome == Outcome::Unknown).collect());
        let mut clients = BTreeMap::<ClientId, Knowledge>::new();

        for place in places {
            let operation = &operations[place];
            let known = clients.entry(operation.client).or_default();
            while let Some(&(_, floor)) = known.running.first().filter(|(end, _)| *end < operation.invoked) {
                known.floor = known.floor.max(floor);
                known.running.pop_first();
            }

            let version = match operation.outcome {
                Outcome::Read(seen) => writes.check_read(operation, seen, known.floor, limits),
                _ => Ok(operation.written_version()),
            };
            match version {
                Ok(version) => known.running.extend(operation.returned.zip(version.map(|one| Some((one, place))))),
                Err((why, floor)) => {
                    let places = [place].into_iter().chain(floor.map(|(_, other)| other)).collect();
                    violations.push(Violation::new("mirrors", places, why).on_key(key));
                }
            }
        }
    }
    violations
}

/// The writes of one key that may have been applied, with their indexes in the history.
struct Writes<'a>(Vec<(usize, &'a Operation)>);

impl Writes<'_> {
    /// Returns the least version that the read can have seen.
    fn check_read(
        &self,
        read: &Operation,
        seen: ObservedValue,
        known: Floor,
        limits: Limits,
    ) -> Result<Option<Index>, (String, Floor)> {
        let age = allowed_age(read, limits).map_err(|why| (why, None))?;
        let cutoff = read.invoked.saturating_sub(u64::try_from(age.as_nanos()).unwrap_or(u64::MAX));
        let old = self.0.iter().filter(|(_, write)| write.returned.is_some_and(|end| end < cutoff));
        let acknowledged = old.filter_map(|(place, write)| Some((write.written_version()?, *place))).max();

        let least = |floor: Floor| self.least_version(read, seen, floor.map_or(Index::ZERO, |(version, _)| version));
        if least(None).is_none() {
            return Err(("no write explains the answer".to_owned(), None));
        }
        if least(acknowledged).is_none() {
            return Err((format!("the read lacks a write from more than {age:?} before it"), acknowledged));
        }
        least(known).map(Some).ok_or_else(|| ("the read lacks what its client has written or read".to_owned(), known))
    }

    /// Returns the least version from `floor` on that explains an answer.
    fn least_version(&self, read: &Operation, seen: ObservedValue, floor: Index) -> Option<Index> {
        let begun = self.0.iter().map(|(_, write)| write).filter(|write| Some(write.invoked) <= read.returned);
        let ObservedValue::Present { value, version } = seen else {
            let deletes = begun.filter(|write| write.call == Call::Delete);
            let versions = deletes.map(|delete| delete.written_version().unwrap_or(floor));
            return versions.chain([Index::ZERO]).filter(|version| *version >= floor).min();
        };

        let mut puts = begun.filter(|write| write.call == Call::Put(value));
        let has_cause = puts.any(|put| put.written_version().is_none_or(|written| Some(written) == version));
        version.filter(|version| has_cause && *version >= floor)
    }
}

/// Returns the age that a read claims. Fails if the options do not allow it.
fn allowed_age(read: &Operation, limits: Limits) -> Result<Duration, String> {
    let Some(receipt) = read.receipt.as_ref().filter(|receipt| receipt.basis == StalenessBasis::Mirror) else {
        return Ok(limits.max_stale);
    };
    let age = receipt.staleness.ok_or("the receipt states no age")?;
    let limit = if age <= limits.max_stale { limits.max_stale } else { limits.if_unreachable };
    if age > limit || receipt.achieved != Level::Bounded(limit) {
        return Err(format!("the receipt states the age {age:?} at the level {}", receipt.achieved));
    }
    Ok(age)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::ObservedValue::Absent;
    use crate::testing::{Shape, delete, get_at, history, present, put, put_unknown};

    const LIMITS: Limits = Limits { max_stale: Duration::from_nanos(100), if_unreachable: Duration::from_nanos(500) };

    /// A read of client 2 from memory.
    fn read(at: u64, seen: ObservedValue, age: u64) -> Operation {
        let age = Duration::from_nanos(age);
        let level = Level::Bounded(if age <= LIMITS.max_stale { LIMITS.max_stale } else { LIMITS.if_unreachable });
        let read = get_at(level, (at, at), seen).by(2).receipt(0, 0);
        read.with(|facts| (facts.basis, facts.staleness) = (StalenessBasis::Mirror, Some(age)))
    }

    /// Client 1 writes 1, writes 2 and deletes the key, until the times 10, 200 and 400.
    fn verdict(others: impl IntoIterator<Item = Operation>) -> String {
        let writes = [put((0, 10), 1, 1), put((190, 200), 2, 2), delete((390, 400), 3)];
        let violations = check(&history(writes.into_iter().chain(others)), LIMITS);
        violations.into_iter().map(|violation| violation.explanation).collect()
    }

    #[test]
    fn a_read_may_lack_exactly_the_writes_within_its_age() {
        assert_eq!(verdict([read(50, Absent, 40), read(250, present(1, 1), 50), read(800, present(2, 2), 400)]), "");
        for stale in [read(50, Absent, 39), read(250, present(1, 1), 49), read(800, present(2, 2), 399)] {
            assert!(verdict([stale]).contains("lacks a write"));
        }
        let at_router = |at| get_at(Level::Session, (at, at), present(1, 1)).by(2).receipt(1, 1);
        assert_eq!(verdict([at_router(300)]), "");
        assert!(verdict([at_router(301)]).contains("lacks a write"));
    }

    #[test]
    fn an_age_must_fit_the_options_and_the_level() {
        let unlowered = read(900, Absent, 101).with(|facts| facts.achieved = Level::Bounded(LIMITS.max_stale));
        for wrong in [read(900, Absent, 501), unlowered, read(900, Absent, 1).with(|facts| facts.staleness = None)] {
            assert!(verdict([wrong]).contains("age"));
        }
    }

    #[test]
    fn a_client_does_not_go_back_behind_its_writes_or_reads() {
        for operations in [
            vec![read(201, present(1, 1), 100).by(1)],
            vec![read(195, present(2, 2), 100), read(196, present(1, 1), 100)],
            vec![read(380, present(2, 2), 100), read(395, Absent, 100), read(396, present(2, 2), 100)],
            vec![read(20, present(1, 1), 100), read(21, Absent, 100)],
        ] {
            assert!(verdict(operations).contains("its client"));
        }
        assert_eq!(verdict([read(195, present(2, 2), 100), read(196, present(1, 1), 100).by(3)]), "");
    }

    #[test]
    fn an_answer_needs_a_write_that_has_begun() {
        assert_eq!(verdict([put_unknown(500, 9), read(510, present(9, 7), 1)]), "");
        for invented in [read(100, present(2, 2), 1), read(100, present(1, 2), 1), read(510, present(9, 7), 1)] {
            assert!(verdict([invented]).contains("no write explains"));
        }
    }
}
